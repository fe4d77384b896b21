# Installs Blixard on a NixOS host and checks that it is ready for VMs. It starts none, because the host of
# the test may have no /dev/kvm.
{
  name = "blixard";
  nodes.host = {
    imports = [ ./module.nix ];
    services.blixard.enable = true;
    services.blixard.settings.node.lease = 20000;
    virtualisation.memorySize = 2048;
  };
  testScript = ''
    host.wait_for_unit("multi-user.target")
    for unit in ["netd.socket", "link.socket", "rbd.socket", "names.service", "guard.service", "agent.service", "node.service", "guests.service"]:
        host.wait_for_unit(f"blixard-{unit}")
    host.wait_until_succeeds("blixard ps")
    # netd creates this bridge only after nft has accepted the packet filter.
    host.wait_until_succeeds("ip link show bx-default", timeout=120)
    host.succeed("grep -q ^blixard-vms: /etc/subuid")
    host.succeed("test $(sysctl -n kernel.pid_max) = 4194304")
    host.succeed("blixard kernel import")
  '';
}
