//! x86-64: CPUID, vCPU state, and the registers and tables that a kernel finds at its entry point.

pub mod acpi;
pub mod aml;
pub mod boot_params;
pub mod capabilities;
pub mod cpuid;
#[cfg(test)]
mod cpuid_test;
pub mod errata;
mod features;
pub mod prefault;
pub mod registers;
pub mod tsc;
pub mod vcpu_state;
