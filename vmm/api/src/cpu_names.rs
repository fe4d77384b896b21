//! The usual names of processor features, for messages.

/// Leaf, subleaf, register (0 is EAX), and the names of its bits from bit 0 on. Features that KVM does not
/// offer have no name.
#[rustfmt::skip]
const CPUID: &[(u32, u32, usize, &str)] = &[
    (1, 0, 2, "SSE3,PCLMULQDQ,,MONITOR,,VMX,,,,SSSE3,,,FMA,CX16,,PDCM,,PCID,,SSE4.1,SSE4.2,x2APIC,MOVBE,POPCNT,\
        TSC-DEADLINE,AES,XSAVE,,AVX,F16C,RDRAND"),
    (7, 0, 1, "FSGSBASE,TSC_ADJUST,SGX,BMI1,TSX (HLE),AVX2,FDP_EXCPTN_ONLY,SMEP,BMI2,ERMS,INVPCID,TSX (RTM),,\
        ZERO_FCS_FDS,MPX,,AVX512F,AVX512DQ,RDSEED,ADX,SMAP,AVX512_IFMA,,CLFLUSHOPT,CLWB,,,,AVX512CD,SHA,\
        AVX512BW,AVX512VL"),
    (7, 0, 2, ",AVX512_VBMI,UMIP,PKU,,WAITPKG,AVX512_VBMI2,SHSTK,GFNI,VAES,VPCLMULQDQ,AVX512_VNNI,AVX512_BITALG,,\
        AVX512_VPOPCNTDQ,,LA57,,,,,,RDPID,,BUS_LOCK_DETECT,CLDEMOTE,,MOVDIRI,MOVDIR64B"),
    (7, 0, 3, ",,,,FSRM,,,,AVX512_VP2INTERSECT,,MD_CLEAR,,,,SERIALIZE,,TSXLDTRK,,,,IBT,,AMX_BF16,AVX512_FP16,\
        AMX_TILE,AMX_INT8,IBRS,STIBP,L1D_FLUSH,ARCH_CAPABILITIES,,SSBD"),
    (7, 1, 0, "SHA512,SM3,SM4,,AVX_VNNI,AVX512_BF16,,CMPCCXADD,,,FZRM,FSRS,FSRC,,,,,FRED,LKGS,WRMSRNS,,AMX_FP16,,\
        AVX_IFMA,,,LAM"),
    (7, 1, 3, ",,,,AVX_VNNI_INT8,AVX_NE_CONVERT,,,,,AVX_VNNI_INT16,,,,PREFETCHI,,,,,AVX10"),
    (7, 2, 3, "PSFD,IPRED_CTRL,RRSBA_CTRL,DDPD_U,BHI_CTRL,MCDT_NO"),
    (0xD, 0, 0, "XSAVE,XSAVE,AVX,MPX,MPX,AVX512F,AVX512F,AVX512F,,PKU"),
    (0xD, 1, 0, "XSAVEOPT,XSAVEC,XGETBV1,XSAVES,XFD"),
    (0x24, 0, 1, ",,AVX10.2,AVX10.3"),
    (0x8000_0001, 0, 2, "LAHF,,SVM,,,LZCNT,SSE4A,,PREFETCHW,OSVW,,XOP,,,,,FMA4,,,,,TBM,TOPOEXT"),
    (0x8000_0001, 0, 3, ",,,,,,,,,,,,,,,,,,,,NX,,,,,,PDPE1GB,RDTSCP"),
    (0x8000_0007, 0, 3, ",,,,,,,,invariant TSC"),
    (0x8000_0008, 0, 1, "CLZERO,,XSAVEERPTR,,,,,,,WBNOINVD,,,IBPB,,IBRS,STIBP,,STIBP_ALWAYS_ON,,IBRS_SAME_MODE,,,,,\
        SSBD,VIRT_SSBD,SSB_NO,,PSFD,BTC_NO,IBPB_RET"),
    (0x8000_0021, 0, 0, ",,LFENCE_RDTSC,,,VERW_CLEAR,NULL_SEL_CLR_BASE,,AUTOIBRS,,,,,,,,,,,,,,,,ERAPS,,,SBPB,\
        IBPB_BRTYPE,SRSO_NO,SRSO_USER_KERNEL_NO"),
    (0x8000_0021, 0, 2, ",TSA_SQ_NO,TSA_L1_NO"),
];

/// The bits of `IA32_ARCH_CAPABILITIES`. For a weakness, the name is that of its absence.
const CAPABILITIES: &str = "RDCL_NO,IBRS_ALL,immunity to RSBA,SKIP_L1DFL_VMENTRY,SSB_NO,MDS_NO,PSCHANGE_MC_NO,\
    TSX_CTRL,TAA_NO,,,,,SBDR_SSDP_NO,FBSDP_NO,PSDP_NO,,FB_CLEAR,,immunity to RRSBA,BHI_NO,,,,PBRSB_NO,,GDS_NO,\
    RFDS_NO,RFDS_CLEAR";
/// KVM itself defines this bit of that register.
const ITS_NO: usize = 62;
/// Most names in a message.
const SHOWN_MAX: usize = 6;

/// A list of features without repetitions.
#[derive(Debug, Default)]
pub(crate) struct Names {
    shown: Vec<String>,
    has_more: bool,
}

impl Names {
    pub(crate) fn add_cpuid(&mut self, (leaf, subleaf, register): (u32, u32, usize), bits: u32) {
        let known = CPUID.iter().find(|it| (it.0, it.1, it.2) == (leaf, subleaf, register));
        let letter = ["A", "B", "C", "D"].get(register).unwrap_or(&"");
        if bits != 0 {
            let place = format!("CPUID {leaf:#x}.{subleaf} E{letter}X");
            self.add_bits(known.map_or("", |it| it.3), &place, bits.into());
        }
    }

    pub(crate) fn add_capabilities(&mut self, bits: u64) {
        self.add_bits(CAPABILITIES, "ARCH_CAPABILITIES", bits & !(1 << ITS_NO));
        self.add_bits("ITS_NO", "", bits >> ITS_NO & 1);
    }

    fn add_bits(&mut self, names: &str, place: &str, bits: u64) {
        for bit in (0..64).filter(|bit| bits >> bit & 1 == 1) {
            let name = names.split(',').nth(bit).filter(|name| !name.is_empty());
            let name = name.map_or_else(|| format!("bit {bit} of {place}"), String::from);
            if self.shown.contains(&name) {
                continue;
            }
            if self.shown.len() < SHOWN_MAX {
                self.shown.push(name);
            } else {
                self.has_more = true;
            }
        }
    }

    /// The list in words; `None` if it is empty.
    pub(crate) fn text(self) -> Option<String> {
        (!self.shown.is_empty()).then(|| self.shown.join(", ") + if self.has_more { " and more" } else { "" })
    }
}
