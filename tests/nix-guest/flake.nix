# Packages for the tests of `image import --nix`. They need no nixpkgs: prepare.sh adds busybox.
{
  outputs = { self }:
    let
      busybox = "${./tools}/busybox";
      package = name: script: derivation {
        inherit name;
        system = "x86_64-linux";
        builder = busybox;
        args = [ "sh" "-ec" ''
          for tool in chmod ln mkdir; do alias $tool="${busybox} $tool"; done
          program() { printf '#!${busybox} sh\n%s\n' "$2" >"$1"; ${busybox} chmod +x "$1"; }
          ${script}
        '' ];
      };
      long = builtins.concatStringsSep "/" (builtins.genList (_: "a-folder-with-a-long-name") 8);
      words = package "words-1.0" ''
        mkdir -p $out/${long} $out/empty
        echo "hello from Nix" >"$out/${long}/grüße 1"
        : >$out/nothing
        ln -s "$out/${long}/grüße 1" $out/greeting
        ln -s ./empty//../nothing $out/odd
      '';
      unused = package "unused" "echo only for the build >$out";
    in
    {
      packages.x86_64-linux = {
        default = package "greeter-2.1" ''
          test -s ${unused}
          mkdir -p $out/bin
          program $out/bin/greet '${busybox} cat ${words}/greeting; ${busybox} id -un; other'
          program $out/bin/other 'echo other'
        '' // { meta.mainProgram = "greet"; };
        broken = package "broken" "echo the builder says no >&2; exit 1";
      };
      # It has the files by which a NixOS system is known, and ends at the signal that stops systemd.
      nixosConfigurations.box.config.system.build.toplevel = package "nixos-system-box-25.05" ''
        mkdir $out
        echo 25.05 >$out/nixos-version
        program $out/init 'trap "exit 42" 37; echo $$ $container >/tmp/ready; while :; do ${busybox} sleep 1; done'
        ln -s ${busybox} $out/busybox
      '';
    };
}
