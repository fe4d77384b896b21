//! Replaces the unwinder in programs that abort on a panic. These programs cannot print a backtrace, because
//! they have no symbols and their sandbox forbids opening files. The standard library would still link an
//! unwinder, a DWARF parser and a decompressor, which would make the VMM a fifth larger.
//!
//! The standard library imports the symbols below. If one is missing, the linker pulls in the real unwinder
//! and reports duplicate symbols.

use std::ffi::{c_int, c_void};

/// `_URC_END_OF_STACK` of the Itanium C++ ABI.
const END_OF_STACK: c_int = 5;

/// Reports a stack without frames. Link-time optimisation then removes the code that would print them.
// SAFETY: the signature is that of the unwinder's function.
#[unsafe(no_mangle)]
extern "C" fn _Unwind_Backtrace(_on_frame: *const c_void, _argument: *mut c_void) -> c_int {
    END_OF_STACK
}

macro_rules! never_called {
    ($($name:ident),*) => {$(
        // SAFETY: only code that unwinds or examines a frame calls it, and neither happens here.
        #[unsafe(no_mangle)]
        extern "C" fn $name() -> ! {
            std::process::abort()
        }
    )*};
}

never_called!(
    _Unwind_FindEnclosingFunction,
    _Unwind_GetCFA,
    _Unwind_GetDataRelBase,
    _Unwind_GetIP,
    _Unwind_GetIPInfo,
    _Unwind_GetLanguageSpecificData,
    _Unwind_GetRegionStart,
    _Unwind_GetTextRelBase,
    _Unwind_Resume,
    _Unwind_SetGR,
    _Unwind_SetIP
);
