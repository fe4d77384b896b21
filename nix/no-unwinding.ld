/* Release programs abort at a panic and have no symbols for a backtrace, so they need no unwind tables.
   The compiler emits them even with -Cforce-unwind-tables=no, because the standard library has them. */
SECTIONS { /DISCARD/ : { *(.eh_frame .gcc_except_table*) } } INSERT AFTER .text;
