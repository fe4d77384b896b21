//! Reads the console and the registers of a host that has failed.

/// The processor flag that enables interrupts (EFLAGS.IF).
const INTERRUPTS: u64 = 1 << 9;

/// The last lines of a log. If the kernel reported errors, all lines from the first one on, because the cause
/// is there and not at the end.
pub fn last_words(log: &str) -> String {
    const LAST: usize = 15;
    const MOST: usize = 200;
    const COMPLAINTS: [&str; 5] =
        ["BUG: ", "Oops: ", "general protection fault", "Kernel panic", "WARNING: "];
    let lines: Vec<&str> = log.lines().collect();
    let complaint = lines.iter().position(|line| COMPLAINTS.iter().any(|word| line.contains(word)));
    let last = lines.len().saturating_sub(LAST);
    let from = complaint.map_or(last, |first| first.min(last));
    lines.into_iter().skip(from).take(MOST).collect::<Vec<_>>().join("\n")
}

/// The instruction pointer of each processor, from `info registers -a`.
pub fn places(registers: &str) -> String {
    let wanted = |line: &&str| line.starts_with("CPU#") || line.contains("RIP=");
    registers.lines().filter(wanted).map(|line| format!("{}\n", line.trim())).collect()
}

/// Whether a processor hangs: in all samples of [`places`] it is at the same instruction of the kernel, not
/// halted, and has interrupts off. A loop in a guest has interrupts on, or is interrupted by the host, and a
/// kernel that waits for something runs several instructions.
pub fn hung(samples: &[String]) -> bool {
    let Some((first, rest)) = samples.split_first() else { return false };
    let place = |line: &str| line.split_whitespace().next().unwrap_or_default().to_owned();
    let interrupts = |line: &str| {
        let flags = line.split_whitespace().find_map(|word| word.strip_prefix("RFL="));
        flags
            .and_then(|flags| u64::from_str_radix(flags, 16).ok())
            .is_none_or(|flags| flags & INTERRUPTS != 0)
    };
    let running = |line: &str| line.contains("RIP=ffffffff") && line.contains("HLT=0") && !interrupts(line);
    first.lines().enumerate().any(|(number, line)| {
        let same = |other: &String| {
            other.lines().nth(number).is_some_and(|other| running(other) && place(other) == place(line))
        };
        running(line) && !rest.is_empty() && rest.iter().all(same)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_positions_of_processors_are_parsed() {
        let registers = "\r\nCPU#0\r\nRAX=0 RBX=1\r\nRIP=ffffffff81000000 RFL=00000246\r\nES =0000\r\n";
        assert_eq!(places(registers), "CPU#0\nRIP=ffffffff81000000 RFL=00000246\n");
    }

    #[test]
    fn a_busy_processor_whose_position_does_not_change_hangs() {
        let sample = |first: &str, second: &str| format!("CPU#0\n{first}\nCPU#1\n{second}\n");
        let (idle, busy) =
            ("RIP=ffffffff81000000 RFL=00000046 HLT=1", "RIP=ffffffff81000010 RFL=00000046 HLT=0");
        let elsewhere = "RIP=ffffffff81000020 RFL=00000046 HLT=0";
        let interruptible = "RIP=ffffffff81000010 RFL=00000246 HLT=0";
        let program = "RIP=0000000000400010 RFL=00000046 HLT=0";
        assert!(hung(&[sample(idle, busy), sample(idle, busy)]));
        assert!(!hung(&[sample(idle, busy), sample(idle, elsewhere)]));
        for fine in [idle, interruptible, program] {
            assert!(!hung(&[sample(idle, fine), sample(idle, fine)]), "{fine}");
        }
        assert!(!hung(&[sample(idle, busy)]) && !hung(&[]));
    }

    #[test]
    fn the_console_excerpt_begins_with_the_first_kernel_error() {
        let quiet: String = (0..40).map(|n| format!("line {n}\n")).collect();
        assert_eq!(last_words(&quiet).lines().next(), Some("line 25"));
        let oops = format!("boot\n[1.0] BUG: unable to handle page fault\n{quiet}");
        assert_eq!(last_words(&oops).lines().next(), Some("[1.0] BUG: unable to handle page fault"));
        assert_eq!(last_words(&oops).lines().count(), 41);
        assert_eq!(last_words(""), "");
    }
}
