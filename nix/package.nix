# Builds each program as a separate file, and lays out the files as the other packages do.
{
  lib,
  coreutils,
  pkgsStatic,
}:
let
  target = "x86_64-unknown-linux-musl";
  programs = [
    "cli"
    "node"
    "agent"
    "backup"
    "fs"
    "names"
    "netd"
    "rbd"
  ];
in
pkgsStatic.rustPlatform.buildRustPackage {
  pname = "blixard";
  version = (lib.importTOML ../Cargo.toml).workspace.package.version;
  src = ../.;
  cargoLock.lockFile = ../Cargo.lock;

  # `.cargo/config.toml` names the compiler of systems that have only one, and the linker of rustup.
  env = lib.genAttrs [
    "CC_x86_64_unknown_linux_musl"
    "CARGO_TARGET_X86_64_UNKNOWN_LINUX_MUSL_LINKER"
  ] (_: "${pkgsStatic.stdenv.cc.targetPrefix}cc");
  cargoBuildFlags = lib.concatMap (name: [ "--package=blixard-${name}" ]) programs;
  # In one build with the others, iroh would turn on features of the libraries that they share.
  postBuild = ''
    cargo build --offline --target ${target} --release --package blixard-link
    cargo build --offline --target ${target} --profile lean --package blixard-vmm --package blixard-init
    cargo build --offline --target ${target} --profile lean --package blixard-witness
    install target/${target}/lean/blixard-{vmm,init,witness} target/${target}/release
  '';
  # The tests need programs and rights that a build does not have.
  doCheck = false;

  installPhase = ''
    runHook preInstall
    units=nix/systemd
    . $units/files.sh
    make_tree target/${target}/release tree
    mkdir -p $out
    cp -r tree/usr/. $out/
    sed -i -e "s|/usr/libexec/blixard|$out/libexec/blixard|g; s|/usr/bin/blixard|$out/bin/blixard|g" \
      -e "s|/usr/bin/install|${coreutils}/bin/install|g" \
      $out/lib/systemd/system/*
    runHook postInstall
  '';

  meta = {
    description = "Private microVM cloud";
    license = lib.licenses.asl20;
    mainProgram = "blixard";
    platforms = [ "x86_64-linux" ];
  };
}
