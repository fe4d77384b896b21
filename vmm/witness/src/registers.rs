//! Checks that registers keep their values. They hold a pattern for nearly all of a round, so a pause of the
//! vCPU finds them in use.

use crate::pattern::scatter;
use crate::tally::Checked;

/// Where the registers are in [`Values`], in words. Each vector register has eight.
const MASKS: usize = 32 * 8;
const MMX: usize = MASKS + 8;
const GENERAL: usize = MMX + 8;
const CONTROL: usize = GENERAL + GENERAL_NAMES.len();
/// `rcx` counts the spins, and `rsp` is not ours to change.
const GENERAL_NAMES: [&str; 14] =
    ["rax", "rbx", "rdx", "rsi", "rdi", "rbp", "r8", "r9", "r10", "r11", "r12", "r13", "r14", "r15"];
/// The bits of MXCSR that mask all exceptions, and those for rounding and for past exceptions.
const MXCSR: (u64, u64) = (0x1f80, 0x603f);
/// About 0.3 ms on a real processor. The rest of a round takes a microsecond.
const SPINS: u32 = 1 << 20;

type Values = [u64; CONTROL + 1];

/// Holds a pattern that follows from `round`.
pub fn check(round: u64) -> Checked {
    let seed = scatter(round);
    let wanted: Values = std::array::from_fn(|index| {
        let word = seed.wrapping_mul(2 * index as u64 + 1);
        if index == CONTROL { MXCSR.0 | (word & MXCSR.1) } else { word }
    });
    let mut found = wanted;
    let vector = if is_x86_feature_detected!("avx512f") && is_x86_feature_detected!("avx512bw") {
        // SAFETY: the processor has both features.
        unsafe { hold::<512>(&mut found) };
        "zmm"
    } else if is_x86_feature_detected!("avx") {
        // SAFETY: the processor has AVX.
        unsafe { hold::<256>(&mut found) };
        "ymm"
    } else {
        // SAFETY: this width needs no feature.
        unsafe { hold::<128>(&mut found) };
        "xmm"
    };
    match found.iter().zip(&wanted).enumerate().find(|(_, (found, wanted))| found != wanted) {
        Some((at, (found, wanted))) => {
            Err(format!("{} has {found:#x} instead of {wanted:#x}", name(at, vector)))
        }
        None => Ok(1),
    }
}

fn name(index: usize, vector: &str) -> String {
    match index {
        ..MASKS => format!("word {} of {vector}{}", index % 8, index / 8),
        MASKS..MMX => format!("k{}", index - MASKS),
        MMX..GENERAL => format!("mm{}", index - MMX),
        _ => GENERAL_NAMES.get(index - GENERAL).copied().unwrap_or("mxcsr").into(),
    }
}

/// Loads the registers from `values`, spins, and stores them there again. The MMX registers are those of x87.
///
/// # Safety
/// For vectors of 256 `BITS` the processor must have AVX, and for 512 AVX-512 F and BW.
unsafe fn hold<const BITS: u32>(values: &mut Values) {
    // SAFETY: the caller guarantees the instructions. All accesses are within `values` or to what the block
    // has pushed. It restores rbx, rbp, rsp and MXCSR, leaves the x87 stack empty, and declares all other
    // registers as changed.
    unsafe {
        std::arch::asm!(
            r"push rbx
            push rbp
            push rcx
            push rcx
            stmxcsr dword ptr [rsp]
            ldmxcsr dword ptr [rcx + {control}]
            .if {bits} == 512
                .irp i,0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17,18,19,20,21,22,23,24,25,26,27,28,29,30,31
                    vmovdqu64 zmm\i, [rcx + 64 * \i]
                .endr
                .irp i,0,1,2,3,4,5,6,7
                    kmovq k\i, qword ptr [rcx + {masks} + 8 * \i]
                .endr
            .elseif {bits} == 256
                .irp i,0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15
                    vmovdqu ymm\i, [rcx + 64 * \i]
                .endr
            .else
                .irp i,0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15
                    movdqu xmm\i, [rcx + 64 * \i]
                .endr
            .endif
            .irp i,0,1,2,3,4,5,6,7
                movq mm\i, qword ptr [rcx + {mmx} + 8 * \i]
            .endr
            mov rax, [rcx + {general}]
            mov rbx, [rcx + {general} + 8]
            mov rdx, [rcx + {general} + 16]
            mov rsi, [rcx + {general} + 24]
            mov rdi, [rcx + {general} + 32]
            mov rbp, [rcx + {general} + 40]
            .irp i,8,9,10,11,12,13,14,15
                mov r\i, [rcx + {general} - 16 + 8 * \i]
            .endr

            mov ecx, {spins}
            2:
            dec ecx
            jnz 2b

            mov rcx, [rsp + 8]
            mov [rcx + {general}], rax
            mov [rcx + {general} + 8], rbx
            mov [rcx + {general} + 16], rdx
            mov [rcx + {general} + 24], rsi
            mov [rcx + {general} + 32], rdi
            mov [rcx + {general} + 40], rbp
            .irp i,8,9,10,11,12,13,14,15
                mov [rcx + {general} - 16 + 8 * \i], r\i
            .endr
            .irp i,0,1,2,3,4,5,6,7
                movq qword ptr [rcx + {mmx} + 8 * \i], mm\i
            .endr
            emms
            .if {bits} == 512
                .irp i,0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17,18,19,20,21,22,23,24,25,26,27,28,29,30,31
                    vmovdqu64 [rcx + 64 * \i], zmm\i
                .endr
                .irp i,0,1,2,3,4,5,6,7
                    kmovq qword ptr [rcx + {masks} + 8 * \i], k\i
                .endr
                vzeroupper
            .elseif {bits} == 256
                .irp i,0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15
                    vmovdqu [rcx + 64 * \i], ymm\i
                .endr
                vzeroupper
            .else
                .irp i,0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15
                    movdqu [rcx + 64 * \i], xmm\i
                .endr
            .endif
            stmxcsr dword ptr [rcx + {control}]
            ldmxcsr dword ptr [rsp]
            add rsp, 16
            pop rbp
            pop rbx",
            bits = const BITS,
            spins = const SPINS,
            masks = const MASKS * 8,
            mmx = const MMX * 8,
            general = const GENERAL * 8,
            control = const CONTROL * 8,
            inout("rcx") values.as_mut_ptr() => _,
            out("r12") _,
            out("r13") _,
            out("r14") _,
            out("r15") _,
            clobber_abi("C"),
        );
    }
}
