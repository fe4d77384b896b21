# NixOS module. Units, users and kernel settings are those of the other packages, read from their files.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  cfg = config.services.blixard;
  toml = pkgs.formats.toml { };
  variables = pkgs.formats.keyValue { };

  linesOf = file: lib.splitString "\n" (builtins.readFile file);

  # NixOS ignores the section [Install] of a package's units.
  wantedBy =
    unit:
    map (lib.removePrefix "WantedBy=") (
      lib.filter (lib.hasPrefix "WantedBy=") (linesOf (./systemd + "/${unit}"))
    );
  # Returns the units of one type, by their names without the type, with the targets that start them.
  started =
    type:
    lib.mapAttrs' (unit: _: {
      name = lib.removeSuffix type unit;
      value.wantedBy = wantedBy unit;
    }) (lib.filterAttrs (unit: _: lib.hasSuffix type unit) (builtins.readDir ./systemd));

  # A line such as `u blixard - "Blixard node"`.
  parseUser = builtins.match ''u ([a-z-]+) +- "(.*)"'';
  users = lib.filter (user: user != null) (map parseUser (linesOf ./systemd/blixard.sysusers));

  settingsOf = file: config.environment.etc."blixard/${file}".source;
in
{
  options.services.blixard = {
    enable = lib.mkEnableOption "Blixard, a private microVM cloud";

    package = lib.mkOption {
      type = lib.types.package;
      default = pkgs.callPackage ./package.nix { };
      defaultText = lib.literalMD "the package of the same source tree";
      description = "The package with the programs and units.";
    };

    ceph = lib.mkOption {
      type = lib.types.nullOr lib.types.package;
      default = null;
      example = lib.literalExpression "pkgs.ceph-client";
      description = "The package with the programs `rbd` and `ceph`. Only volumes on Ceph need it.";
    };

    settings = {
      node = lib.mkOption {
        inherit (toml) type;
        default = { };
        example.address = "192.0.2.1:7440";
        description = ''
          Settings of `blixard-node`: cluster, API and images. All users of the host can read them. Secrets,
          such as `BLIXARD_JOIN=TOKEN`, belong into the file `/etc/blixard/node.env`.
        '';
      };
      agent = lib.mkOption {
        inherit (toml) type;
        default = { };
        example.pool = "/dev/disk/by-id/NAME";
        description = "Settings of `blixard-agent`, which runs the VMs of this host.";
      };
      netd = lib.mkOption {
        inherit (variables) type;
        default = { };
        example.BLIXARD_NETD_FORBID = "10.0.0.0/8,fd00::/8";
        description = "Environment of `blixard-netd`. Each of its settings has a variable.";
      };
      names = lib.mkOption {
        inherit (toml) type;
        default = { };
        example.log.format = "json";
        description = "Settings of `blixard-names`, the name server of VMs.";
      };
    };
  };

  config = lib.mkIf cfg.enable {
    # The agent looks for mkfs.ext4 among the programs of the system.
    environment.systemPackages = [
      cfg.package
      pkgs.e2fsprogs
      pkgs.nftables
    ];

    systemd.packages = [ cfg.package ];
    services.udev.packages = [ cfg.package ];
    systemd.tmpfiles.packages = [ cfg.package ];
    systemd.sockets = started ".socket";
    systemd.services = lib.mkMerge [
      # By default NixOS keeps changed services stopped throughout a switch, so nothing would freeze VMs if
      # the lease ended.
      (lib.mapAttrs (_: service: service // { stopIfChanged = false; }) (started ".service"))
      {
        blixard-node.restartTriggers = [ (settingsOf "node.toml") ];
        blixard-agent.restartTriggers = [ (settingsOf "agent.toml") ];
        blixard-guard.restartTriggers = [ (settingsOf "agent.toml") ];
        blixard-netd.restartTriggers = [ (settingsOf "netd.env") ];
        blixard-names.restartTriggers = [ (settingsOf "names.toml") ];
        blixard-netd.path = [ pkgs.nftables ];
        blixard-rbd.path = lib.optional (cfg.ceph != null) cfg.ceph;
        systemd-sysctl.restartTriggers = [ ./systemd/blixard.sysctl ];
      }
    ];

    users.groups = lib.listToAttrs (map (user: lib.nameValuePair (lib.head user) { }) users);
    users.users = lib.mkMerge [
      (lib.listToAttrs (
        map (
          user:
          lib.nameValuePair (lib.head user) {
            isSystemUser = true;
            group = lib.head user;
            description = lib.last user;
          }
        ) users
      ))
      # The user ids of VMs. NixOS would give a fixed range to other users as well.
      { blixard-vms.autoSubUidGidRange = true; }
    ];

    environment.etc = {
      "blixard/node.toml".source = toml.generate "node.toml" cfg.settings.node;
      "blixard/agent.toml".source = toml.generate "agent.toml" cfg.settings.agent;
      "blixard/names.toml".source = toml.generate "names.toml" cfg.settings.names;
      "blixard/netd.toml".source = ./systemd/netd.toml;
      "blixard/netd.env".source = variables.generate "netd.env" cfg.settings.netd;
      # `boot.kernel.sysctl` is read later and wins.
      "sysctl.d/60-blixard.conf".source = ./systemd/blixard.sysctl;
      "NetworkManager/conf.d/60-blixard.conf".source = ./network/NetworkManager.conf;
      "systemd/network/10-blixard.network".source = ./network/networkd.network;
      "systemd/network/10-blixard.link".source = ./network/udev.link;
      "firewalld/zones/blixard.xml".source = ./network/firewalld.xml;
      "firewalld/policies/blixard-mesh.xml".source = ./network/firewalld-mesh.xml;
    };

    # VMs reach the name server of their host at this port. The two kinds of packet filter have different
    # wildcards.
    networking.firewall.interfaces.${if config.networking.nftables.enable then "bx*" else "bx+"} = {
      allowedTCPPorts = [ 18053 ];
      allowedUDPPorts = [ 18053 ];
    };
    # The tunnels between hosts, and the probes of nodes inside them.
    # blixard-link listens at 18055 and 18056 while the cluster has hosts behind NAT.
    networking.firewall.allowedUDPPorts = [ 4797 4798 18055 18056 ];
    networking.firewall.allowedTCPPorts = [ 18055 ];
    networking.firewall.interfaces.bxm = {
      allowedTCPPorts = [ 18054 ];
      allowedUDPPorts = [ 18054 ];
    };
  };
}
