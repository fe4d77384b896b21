//! Compiles tables of allowed calls to seccomp programs at build time, so that a starting VM spends no time
//! on it.
//!
//! The kernel still has to translate each program when a VM starts, so programs have few instructions: a
//! binary search for the range that contains the call number, conditions if the range is a single call that
//! has some, and return instructions that all share. The kernel also runs each new program once for every
//! existing call number, to find the calls whose arguments need no check.
//!
//! ```text
//!   ld arch ─► not x86-64: kill
//!   ld nr ─► jge ─┬─► jge … ─► ld argument ─► jeq … ─► allow or trap
//!                 └─► jge … ─► allow or trap
//! ```
//!
//! Jumps only go forward, and conditional ones reach at most 255 instructions. So a program is written from
//! its end: the target of a jump exists already, and a target out of reach is repeated in front.

use libc::sock_filter;

use super::filters::{Only, Row};

/// Maximum number of instructions in a program.
const INSTRUCTIONS_MAX: usize = 1024;
/// Maximum number of different calls in the tables of a program.
const CALLS_MAX: usize = 256;
/// Maximum number of ranges in a program: one for each call, and those between calls.
const RANGES_MAX: usize = 2 * CALLS_MAX + 1;

// Classic BPF (Linux include/uapi/linux/bpf_common.h): load a word, jumps, return.
const LOAD: u16 = 0x20;
const JUMP: u16 = 0x05;
const IF_EQUAL: u16 = 0x15;
const IF_GREATER_OR_EQUAL: u16 = 0x35;
const IF_ANY_BIT: u16 = 0x45;
pub(super) const RETURN: u16 = 0x06;

/// `AUDIT_ARCH_X86_64`.
const ARCHITECTURE: u32 = 0xC000_003E;
// `struct seccomp_data`: number, architecture, address, six arguments of 8 bytes. Only the low half of an
// argument is compared: the arguments in the tables are 32 bits wide to the kernel, or a set of low bits.
const NUMBER_AT: u32 = 0;
const ARCHITECTURE_AT: u32 = 4;
const ARGUMENTS_AT: u32 = 16;

pub(super) const ALLOW: u32 = 0x7FFF_0000;
pub(super) const TRAP: u32 = 0x0003_0000;
pub(super) const LOG: u32 = 0x7FFC_0000;
const KILL: u32 = 0x8000_0000;

/// A program that grows from the end of its buffer.
pub(super) struct Assembler {
    code: [sock_filter; INSTRUCTIONS_MAX],
    length: usize,
}

/// A place in a program: the number of instructions from it to the end.
type Place = usize;

/// The verdict on call numbers from `first` up to the next range.
#[derive(Clone, Copy)]
struct Range {
    first: i64,
    verdict: Verdict,
}

#[derive(Clone, Copy)]
enum Verdict {
    Allow,
    Trap,
    /// It depends on the arguments of this one call.
    Ask,
}

/// Conditions that have to hold together.
type Conditions = &'static [(u8, u64, Only)];

const NOTHING: sock_filter = sock_filter { code: 0, jt: 0, jf: 0, k: 0 };

/// Stops the compilation of this crate if a table is wrong.
#[expect(clippy::panic, reason = "evaluated by the compiler only")]
const fn demand(holds: bool) {
    if !holds {
        panic!("a table of system calls is too long, or has an invalid number");
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "checked; const code has no try_from"
)]
const fn narrow(value: i64) -> u32 {
    demand(value >= 0 && value <= u32::MAX as i64);
    value as u32
}

#[expect(
    clippy::indexing_slicing,
    reason = "evaluated by the compiler only, which refuses what is out of bounds"
)]
impl Assembler {
    /// The program that allows what any of `tables` allows. For constants only.
    pub(super) const fn compile(tables: &[&[Row]]) -> Self {
        let mut this = Self { code: [NOTHING; INSTRUCTIONS_MAX], length: 0 };
        let (ranges, count) = ranges(tables);
        let search = this.search(tables, &ranges, 0, count);
        // The program runs into the search, so the search has to begin here.
        demand(count > 1 && search == this.length);
        this.emit(LOAD, 0, 0, NUMBER_AT);
        this.emit(RETURN, 0, 0, KILL);
        this.emit(IF_EQUAL, 1, 0, ARCHITECTURE);
        this.emit(LOAD, 0, 0, ARCHITECTURE_AT);
        this
    }

    /// The instructions, without the unused part of the buffer.
    pub(super) const fn cut<const N: usize>(&self) -> [sock_filter; N] {
        demand(N == self.length);
        let mut code = [NOTHING; N];
        let mut at = 0;
        while at < N {
            code[at] = self.code[INSTRUCTIONS_MAX - N + at];
            at += 1;
        }
        code
    }

    /// Number of instructions.
    pub(super) const fn length(&self) -> usize {
        self.length
    }

    /// Puts an instruction in front.
    const fn emit(&mut self, code: u16, jt: u8, jf: u8, k: u32) -> Place {
        self.length += 1;
        self.code[INSTRUCTIONS_MAX - self.length] = sock_filter { code, jt, jf, k };
        self.length
    }

    /// Instructions between the next one that is emitted and `to`.
    #[expect(clippy::cast_possible_truncation, reason = "less than INSTRUCTIONS_MAX")]
    const fn distance(&self, to: Place) -> u32 {
        (self.length - to) as u32
    }

    /// Returns `to` if a conditional jump can reach it, even after one more instruction. Otherwise emits an
    /// instruction that does the same within reach.
    const fn near(&mut self, to: Place) -> Place {
        if self.distance(to) < 255 {
            return to;
        }
        let there = self.code[INSTRUCTIONS_MAX - to];
        if there.code == RETURN {
            self.emit(RETURN, 0, 0, there.k)
        } else {
            self.emit(JUMP, 0, 0, self.distance(to))
        }
    }

    /// Continues at `yes` if the comparison holds, otherwise at `no`.
    #[expect(clippy::cast_possible_truncation, reason = "checked; const code has no try_from")]
    const fn branch(&mut self, comparison: u16, value: u32, yes: Place, no: Place) -> Place {
        let yes = self.near(yes);
        let no = self.near(no);
        let (yes, no) = (self.distance(yes), self.distance(no));
        demand(yes <= 255 && no <= 255);
        self.emit(comparison, yes as u8, no as u8, value)
    }

    /// Emits the search for the right range among `from..to`.
    const fn search(
        &mut self,
        tables: &[&[Row]],
        ranges: &[Range; RANGES_MAX],
        from: usize,
        to: usize,
    ) -> Place {
        if to - from == 1 {
            return match ranges[from].verdict {
                Verdict::Allow => self.give(ALLOW),
                Verdict::Trap => self.give(TRAP),
                Verdict::Ask => self.ask(tables, ranges[from].first),
            };
        }
        let middle = from + (to - from) / 2;
        let upper = self.search(tables, ranges, middle, to);
        let lower = self.search(tables, ranges, from, middle);
        self.branch(IF_GREATER_OR_EQUAL, narrow(ranges[middle].first), upper, lower)
    }

    /// Returns the place of a near return of this value, or emits one.
    const fn give(&mut self, value: u32) -> Place {
        let mut place = self.length;
        while place > 0 && self.distance(place) < 200 {
            let there = self.code[INSTRUCTIONS_MAX - place];
            if there.code == RETURN && there.k == value {
                return place;
            }
            place -= 1;
        }
        self.emit(RETURN, 0, 0, value)
    }

    /// Emits the checks of a call's arguments: it is allowed if all conditions of one of its rows hold.
    const fn ask(&mut self, tables: &[&[Row]], number: i64) -> Place {
        let (all, count) = conditions(tables, number);
        let mut otherwise = self.give(TRAP);
        let mut at = count;
        while at > 0 {
            at -= 1;
            let mut next = self.give(ALLOW);
            let mut condition = all[at].len();
            while condition > 0 {
                condition -= 1;
                let (argument, value, how) = all[at][condition];
                demand(value <= u32::MAX as u64);
                let value = narrow(value.cast_signed());
                next = match how {
                    Only::Equal => self.branch(IF_EQUAL, value, next, otherwise),
                    Only::Without => self.branch(IF_ANY_BIT, value, otherwise, next),
                };
                // The argument is loaded already if the row before checks nothing else.
                let loaded =
                    condition == 0 && at > 0 && all[at - 1].len() == 1 && all[at - 1][0].0 == argument;
                if !loaded {
                    next = self.emit(LOAD, 0, 0, ARGUMENTS_AT + 8 * argument as u32);
                }
            }
            otherwise = next;
        }
        otherwise
    }
}

/// The conditions of each row of a call, without duplicates from several tables.
#[expect(clippy::indexing_slicing, reason = "evaluated by the compiler only")]
const fn conditions(tables: &[&[Row]], number: i64) -> ([Conditions; CALLS_MAX], usize) {
    let (mut all, mut count, mut table) = ([&[] as Conditions; CALLS_MAX], 0, 0);
    while table < tables.len() {
        let mut row = 0;
        while row < tables[table].len() {
            let Row { call, only, .. } = tables[table][row];
            if call == number {
                let mut known = 0;
                while known < count && !same(all[known], only) {
                    known += 1;
                }
                all[known] = only;
                if known == count {
                    count += 1;
                }
            }
            row += 1;
        }
        table += 1;
    }
    (all, count)
}

#[expect(clippy::indexing_slicing, reason = "evaluated by the compiler only")]
const fn same(one: Conditions, other: Conditions) -> bool {
    let mut at = 0;
    while at < one.len() && at < other.len() {
        let ((argument, value, how), (argument2, value2, how2)) = (one[at], other[at]);
        let compared_alike = matches!(how, Only::Equal) == matches!(how2, Only::Equal);
        if argument != argument2 || value != value2 || !compared_alike {
            return false;
        }
        at += 1;
    }
    one.len() == other.len()
}

/// Whether a row allows the call with any arguments.
#[expect(clippy::indexing_slicing, reason = "evaluated by the compiler only")]
const fn unconditional(tables: &[&[Row]], number: i64) -> bool {
    let (all, count) = conditions(tables, number);
    let mut at = 0;
    while at < count {
        if all[at].is_empty() {
            return true;
        }
        at += 1;
    }
    false
}

/// Divides all call numbers into ranges with the same verdict, in ascending order.
#[expect(clippy::indexing_slicing, reason = "evaluated by the compiler only")]
const fn ranges(tables: &[&[Row]]) -> ([Range; RANGES_MAX], usize) {
    let (numbers, calls) = numbers(tables);
    let mut ranges = [Range { first: 0, verdict: Verdict::Trap }; RANGES_MAX];
    let (mut count, mut at) = (1, 0);
    while at < calls {
        let number = numbers[at];
        let verdict = if unconditional(tables, number) { Verdict::Allow } else { Verdict::Ask };
        let last = ranges[count - 1];
        if last.first == number {
            // There is no number between this call and the one before.
            count -= 1;
        }
        let goes_on =
            count > 0 && matches!((ranges[count - 1].verdict, verdict), (Verdict::Allow, Verdict::Allow));
        if !goes_on {
            ranges[count] = Range { first: number, verdict };
            count += 1;
        }
        ranges[count] = Range { first: number + 1, verdict: Verdict::Trap };
        count += 1;
        at += 1;
    }
    (ranges, count)
}

/// The numbers of all calls, each once, in ascending order.
#[expect(clippy::indexing_slicing, reason = "evaluated by the compiler only")]
const fn numbers(tables: &[&[Row]]) -> ([i64; CALLS_MAX], usize) {
    let (mut sorted, mut count, mut table) = ([0; CALLS_MAX], 0, 0);
    while table < tables.len() {
        let mut row = 0;
        while row < tables[table].len() {
            let number = tables[table][row].call;
            let mut at = 0;
            while at < count && sorted[at] < number {
                at += 1;
            }
            if at == count || sorted[at] != number {
                let mut move_at = count;
                while move_at > at {
                    sorted[move_at] = sorted[move_at - 1];
                    move_at -= 1;
                }
                sorted[at] = number;
                count += 1;
            }
            row += 1;
        }
        table += 1;
    }
    (sorted, count)
}

#[cfg(test)]
mod tests {
    use super::super::filters::{IO, SETUP, VCPU};
    use super::super::{
        PASSTHROUGH_SETUP, PASSTHROUGH_VCPU, PROGRAM_IO, PROGRAM_PASSTHROUGH_SETUP, PROGRAM_PASSTHROUGH_VCPU,
        PROGRAM_SETUP, PROGRAM_VCPU,
    };
    use super::*;
    use proptest::prelude::*;

    /// Runs a program as the kernel does.
    fn decide(program: &[sock_filter], arch: u32, number: u32, arguments: [u64; 6]) -> u32 {
        let (mut at, mut accumulator) = (0, 0);
        loop {
            let sock_filter { code, jt, jf, k } = program[at];
            at += 1;
            let jump = |condition: bool| usize::from(if condition { jt } else { jf });
            match code {
                LOAD => {
                    accumulator = match k {
                        NUMBER_AT => number,
                        ARCHITECTURE_AT => arch,
                        _ => arguments[(k - ARGUMENTS_AT) as usize / 8] as u32,
                    }
                }
                JUMP => at += k as usize,
                IF_EQUAL => at += jump(accumulator == k),
                IF_GREATER_OR_EQUAL => at += jump(accumulator >= k),
                IF_ANY_BIT => at += jump(accumulator & k != 0),
                RETURN => return k,
                _ => panic!("instruction {code:#x}"),
            }
        }
    }

    fn allowed(tables: &[&[Row]], number: u32, arguments: [u64; 6]) -> bool {
        tables.iter().copied().flatten().filter(|row| row.call == i64::from(number)).any(|row| {
            row.only.iter().all(|(argument, value, how)| match how {
                Only::Equal => arguments[usize::from(*argument)] as u32 == *value as u32,
                Only::Without => arguments[usize::from(*argument)] & value == 0,
            })
        })
    }

    fn programs() -> [(&'static [sock_filter], Vec<&'static [Row]>); 5] {
        [
            (PROGRAM_IO, vec![IO]),
            (PROGRAM_VCPU, vec![VCPU]),
            (PROGRAM_PASSTHROUGH_VCPU, vec![VCPU, PASSTHROUGH_VCPU]),
            (PROGRAM_PASSTHROUGH_SETUP, vec![SETUP, IO, VCPU, PASSTHROUGH_SETUP, PASSTHROUGH_VCPU]),
            (PROGRAM_SETUP, vec![SETUP, IO, VCPU]),
        ]
    }

    #[test]
    fn only_the_listed_system_calls_and_arguments_are_allowed() {
        for (program, tables) in programs() {
            for row in tables.iter().copied().flatten() {
                let mut arguments = [0; 6];
                for (argument, value, how) in row.only {
                    arguments[usize::from(*argument)] = if *how == Only::Equal { *value } else { !value };
                }
                assert_eq!(decide(program, ARCHITECTURE, row.call as u32, arguments), ALLOW, "{row:?}");
            }
            for number in (0..600).chain([1 << 30, (1 << 30) + 1, u32::MAX]) {
                let verdict = if allowed(&tables, number, [0; 6]) { ALLOW } else { TRAP };
                assert_eq!(decide(program, ARCHITECTURE, number, [0; 6]), verdict, "{number}");
            }
        }
    }

    #[test]
    fn no_thread_can_take_space_beyond_the_end_of_a_file() {
        for (program, _) in programs() {
            for mode in [0, libc::FALLOC_FL_ZERO_RANGE] {
                let arguments = [3, (mode | libc::FALLOC_FL_KEEP_SIZE) as u64, 0, 1 << 40, 0, 0];
                assert_eq!(decide(program, ARCHITECTURE, libc::SYS_fallocate as u32, arguments), TRAP);
            }
        }
    }

    #[test]
    fn a_call_of_another_architecture_ends_the_process() {
        for (program, _) in programs() {
            assert_eq!(decide(program, 0x4000_0003, 0, [0; 6]), KILL);
        }
    }

    proptest! {
        #[test]
        fn filters_match_their_tables(row in any::<prop::sample::Index>(), flip in 0..6usize, value: u64) {
            for (program, tables) in programs() {
                let rows: Vec<&Row> = tables.iter().copied().flatten().collect();
                let row = rows[row.index(rows.len())];
                let mut arguments = [value; 6];
                for (argument, value, _) in row.only {
                    arguments[usize::from(*argument)] = *value;
                }
                for arguments in [arguments, { arguments[flip] ^= value; arguments }] {
                    let verdict = if allowed(&tables, row.call as u32, arguments) { ALLOW } else { TRAP };
                    prop_assert_eq!(decide(program, ARCHITECTURE, row.call as u32, arguments), verdict);
                }
            }
        }
    }
}
