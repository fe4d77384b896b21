/* Release programs never unwind (src/no_unwinder.rs). The compiler emits the tables even with
   -Cforce-unwind-tables=no, because the standard library has them. */
SECTIONS { /DISCARD/ : { *(.eh_frame .gcc_except_table*) } } INSERT AFTER .text;
