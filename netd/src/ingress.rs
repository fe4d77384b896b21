//! Filters of tc for the frames that arrive on an interface. They stay when nftables is flushed.
//!
//! They are classic BPF, because eBPF would need CAP_BPF.

use std::io;

use nix::libc::{EEXIST, EINVAL, ENOENT, RTM_DELTFILTER, RTM_GETTFILTER, RTM_NEWQDISC, RTM_NEWTFILTER};

use crate::mesh::netlink::{CREATE, Netlink, REPLACE, ROUTE};
use crate::message::{NESTED, encode};

/// The type of the frame (SKF_AD_PROTOCOL).
pub const PROTOCOL: u32 = 0xffff_f000;
/// The mark of the packet (SKF_AD_MARK).
pub const MARK: u32 = PROTOCOL + 20;
/// The first word after the Ethernet header.
pub const PACKET: u32 = 14;
/// Values of [`PROTOCOL`].
pub const IPV4: u32 = 0x0800;
pub const ARP: u32 = 0x0806;
pub const IPV6: u32 = 0x86dd;

// From linux/pkt_sched.h, linux/pkt_cls.h and linux/bpf_common.h.
const CLSACT_HANDLE: u32 = 0xffff_0000;
const TC_H_CLSACT: u32 = 0xffff_fff1;
const CLSACT_INGRESS: u32 = 0xffff_fff2;
const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
const TCA_BPF_FLAGS: u16 = 8;
const TCA_BPF_FLAG_ACT_DIRECT: u32 = 1;
const TC_ACT_UNSPEC: u32 = u32::MAX;
const TC_ACT_SHOT: u32 = 2;
const ETH_P_ALL: u16 = 3;
const LOAD: u16 = 0x20;
const AND: u16 = 0x54;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;

/// A comparison of 32 bits. A frame that is too short for it passes, so it must stay within the IP header.
#[derive(Debug, Clone, Copy)]
pub struct Test {
    at: u32,
    mask: u32,
    value: u32,
    is_equal: bool,
}

impl Test {
    pub fn is(at: u32, value: u32) -> Self {
        Self::has(at, u32::MAX, value)
    }

    pub fn has(at: u32, mask: u32, value: u32) -> Self {
        Self { at, mask, value, is_equal: true }
    }

    pub fn lacks(at: u32, mask: u32, value: u32) -> Self {
        Self { at, mask, value, is_equal: false }
    }
}

/// Has an interface drop each frame that does not pass all tests of one case. Replaces an earlier filter.
pub fn admit_only(index: u32, cases: &[Vec<Test>]) -> io::Result<()> {
    let program = compile(cases).map_err(io::Error::other)?;
    let length = u16::try_from(program.len()).map_err(io::Error::other)?;
    let mut netlink = Netlink::connect(ROUTE)?;
    let qdisc = [head(index, CLSACT_HANDLE, TC_H_CLSACT, 0), encode(TCA_KIND, b"clsact\0")];
    tolerate(netlink.ask(RTM_NEWQDISC, CREATE, &qdisc.concat(), |_| {}), &[EEXIST])?;
    let options = [
        encode(TCA_BPF_OPS_LEN, &length.to_ne_bytes()),
        encode(TCA_BPF_OPS, &program.concat()),
        encode(TCA_BPF_FLAGS, &TCA_BPF_FLAG_ACT_DIRECT.to_ne_bytes()),
    ];
    let request = [filter(index), encode(TCA_OPTIONS | NESTED, &options.concat())];
    netlink.ask(RTM_NEWTFILTER, REPLACE, &request.concat(), |_| {})
}

/// Whether an interface has the filter.
pub fn is_filtered(index: u32) -> bool {
    Netlink::connect(ROUTE).and_then(|mut it| it.ask(RTM_GETTFILTER, 0, &filter(index), |_| {})).is_ok()
}

/// Removes the filter, if there is one.
pub fn admit_all(index: u32) -> io::Result<()> {
    tolerate(Netlink::connect(ROUTE)?.ask(RTM_DELTFILTER, 0, &filter(index), |_| {}), &[ENOENT, EINVAL])
}

fn compile(cases: &[Vec<Test>]) -> Result<Vec<Vec<u8>>, std::num::TryFromIntError> {
    let step = |code: u16, jumps: [u8; 2], value: u32| {
        [&code.to_ne_bytes()[..], &jumps, &value.to_ne_bytes()].concat()
    };
    let mut program = Vec::new();
    for case in cases {
        for (test, later) in case.iter().zip((0..case.len()).rev()) {
            let next_case = u8::try_from(3 * later + 1)?;
            let jumps = if test.is_equal { [0, next_case] } else { [next_case, 0] };
            program.extend([
                step(LOAD, [0; 2], test.at),
                step(AND, [0; 2], test.mask),
                step(JUMP_IF_EQUAL, jumps, test.value),
            ]);
        }
        // Filters of other programs still get the frame.
        program.push(step(RETURN, [0; 2], TC_ACT_UNSPEC));
    }
    program.push(step(RETURN, [0; 2], TC_ACT_SHOT));
    Ok(program)
}

/// Names the filter: it has the handle 1 and the first priority, and gets all protocols.
fn filter(index: u32) -> Vec<u8> {
    let info = (1 << 16) | u32::from(ETH_P_ALL.to_be());
    [head(index, 1, CLSACT_INGRESS, info), encode(TCA_KIND, b"bpf\0")].concat()
}

/// `struct tcmsg`.
fn head(index: u32, handle: u32, parent: u32, info: u32) -> Vec<u8> {
    [0, index, handle, parent, info].map(u32::to_ne_bytes).concat()
}

fn tolerate(result: io::Result<()>, codes: &[i32]) -> io::Result<()> {
    match result {
        Err(error) if error.raw_os_error().is_some_and(|code| codes.contains(&code)) => Ok(()),
        result => result,
    }
}
