# Runs once in an emulated host, before its snapshot. The kernel patches its code at the first use of some
# features and after the last one (jump labels). QEMU before 8.1 may translate code while another processor
# patches it: the breakpoint of a patch then stays in the translation, and processors loop there forever. So
# this script keeps all of these features in use, before anything depends on the host. The control groups need
# no process; one process with its own network namespace holds the rest.

# `__cfs_bandwidth_used`, used all over the scheduler: a limit of processor time. `cpusets_enabled_key`, used
# all over memory allocation: a group with a set of processors. As long as an inner group may use both, no
# other program can disable them in the outer groups.
group=/sys/fs/cgroup/rig-hold
mkdir -p "$group/inner" && echo "+cpu +cpuset" >/sys/fs/cgroup/cgroup.subtree_control &&
    echo "+cpu +cpuset" >"$group/cgroup.subtree_control" && echo 1000 100000 >"$group/cpu.max" ||
    { echo cannot create a limit of processor time or a set of processors; exit 1; }

# Keys of hash functions: the kernel creates them at the first connection, which needs no server.
perl -e 'use Socket qw(:DEFAULT SOCK_NONBLOCK); for (pack_sockaddr_in(9, INADDR_LOOPBACK), pack_sockaddr_in6(9, IN6ADDR_LOOPBACK)) {
    socket(my $socket, sockaddr_family($_), SOCK_STREAM | SOCK_NONBLOCK, 0) or exit 1;
    connect($socket, $_);
}' || { echo cannot create a socket; exit 1; }

setsid -w unshare --net perl -e '
    use strict;
    # `nf_hooks_needed`: packet filters at every hook
    open(my $nft, "|-", "nft", "-f", "-") or exit 1;
    for my $family ("inet", "bridge") {
        print $nft "add table $family hold\n";
        for my $hook ("prerouting", "input", "forward", "output", "postrouting") {
            print $nft "add chain $family hold $hook { type filter hook $hook priority 0; }\n";
        }
    }
    close($nft) or exit 1;
    # `preempt_notifier_key` in __schedule: KVM_CREATE_VM
    open(my $kvm, "+<", "/dev/kvm") or exit 1;
    my $descriptor = ioctl($kvm, 0xAE01, 0) or exit 1;
    open(my $vm, "+<&=", $descriptor) or exit 1;
    # `apic_sw_disabled` in KVM: a processor that has not switched its interrupt controller on.
    # KVM_ENABLE_CAP of KVM_CAP_SPLIT_IRQCHIP (121) with 24 routes, KVM_CREATE_VCPU
    my $split = pack("L2 Q12", 121, 0, 24, (0) x 11);
    ioctl($vm, 0x4068AEA3, $split) or exit 1;
    my $processor = ioctl($vm, 0xAE41, 0) or exit 1;
    # `kvm_has_noapic_vcpu`, used at each entry into a guest: a processor without an interrupt controller.
    open(my $bare, "+<&=", ioctl($kvm, 0xAE01, 0) || exit 1) or exit 1;
    ioctl($bare, 0xAE41, 0) or exit 1;
    defined(my $child = fork) or exit 1;
    exit if $child;
    sleep
' </dev/null >/dev/null 2>&1 || { echo cannot create a VM or a packet filter; exit 1; }
