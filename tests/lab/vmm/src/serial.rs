//! Copies bytes between QEMU's serial port and that of the VMM, which leads to its console.

use std::io::{BufReader, PipeReader, PipeWriter, Read, Write};
use std::time::Duration;

use anyhow::Result;
use blixard_vmm::emulated::Bus;
use blixard_vmm::layout::{LOCAL_APIC, SERIAL_PIN};

use crate::interrupts::Interrupts;

// Registers of a 16550A, and their bits.
const DATA: u16 = 0;
const IER: u16 = 1;
const IER_RECEIVED: u8 = 1;
const MCR: u16 = 4;
const MCR_OUT2: u8 = 1 << 3;
const LSR: u16 = 5;
const LSR_DATA: u8 = 1;
const LSR_TRANSMITTER_EMPTY: u8 = 1 << 5;
// Registers of an I/O APIC.
const SELECT: u64 = 0;
const WINDOW: u64 = 0x10;
const REDIRECTION: u32 = 0x10;
const VECTOR: u32 = 32;

/// Copies what the guest prints, until QEMU has ended.
pub fn copy_output(from: PipeReader, bus: &Bus) -> Result<()> {
    for byte in BufReader::new(from).bytes() {
        while bus.serial.read(LSR) & LSR_TRANSMITTER_EMPTY == 0 {
            std::thread::sleep(Duration::from_millis(1));
        }
        bus.serial.write(DATA, byte?);
    }
    Ok(())
}

/// Copies what the console's client types, until QEMU has ended.
pub fn copy_input(mut to: PipeWriter, bus: &Bus, interrupts: &Interrupts) -> Result<()> {
    let typed = interrupts.listen(LOCAL_APIC.start, VECTOR)?;
    bus.ioapic.write(SELECT, REDIRECTION + 2 * u32::from(SERIAL_PIN));
    bus.ioapic.write(WINDOW, VECTOR);
    bus.serial.write(MCR, MCR_OUT2);
    bus.serial.write(IER, IER_RECEIVED);
    loop {
        typed.read()?;
        while bus.serial.read(LSR) & LSR_DATA != 0 {
            if to.write_all(&[bus.serial.read(DATA)]).is_err() {
                return Ok(());
            }
        }
    }
}
