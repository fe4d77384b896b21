# package.sh builds this from a tree of files that it has laid out.
Name: blixard
Version: %{blixard_version}
Release: 1
Summary: Private microVM cloud
License: Apache-2.0
# Fedora and RHEL give nftables the epoch 1, which is newer than any version without one. openSUSE has none.
Requires: (nftables >= 1:1.0.6 or (nftables >= 1.0.6 with nftables < 1:0))
Requires: e2fsprogs, systemd >= 252, shadow-utils, util-linux, gawk, findutils
# The scripts need these at their time, also where packages depend on each other in a circle.
Requires(post): coreutils, gawk, grep, sed, shadow-utils, systemd >= 252
Requires(preun): coreutils, findutils, grep, nftables, systemd >= 252
Requires(postun): coreutils, systemd >= 252
Recommends: ca-certificates, tzdata
Suggests: ceph-common
# The programs are static.
AutoReqProv: no
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none

%description
Blixard runs virtual machines with kernels of their own as easily as containers, on one
host or on a cluster of hosts. It has its own virtual machine monitor for KVM.

%install
cp -a %{blixard_tree}/. %{buildroot}

%files -f %{blixard_files}

%post
%{blixard_steps}
prepare_host
if [ "$1" = 1 ]; then
    # The operator's presets decide; the package's own one enables the units.
    systemctl preset $(enabled_units) || :
fi
if booted; then
    systemctl daemon-reload
    # An installation must not fail because a service does not start; `blixard doctor` finds the reason.
    # A node that was started by hand must not keep running the old programs.
    if systemctl -q is-enabled blixard-node.service || systemctl -q is-active blixard-node.service; then
        restart_services || :
    fi
fi

%preun
if [ "$1" = 0 ]; then
%{blixard_steps}
    stop_everything
    systemctl --no-reload disable $(enabled_units) || :
fi

%postun
if [ "$1" = 0 ]; then
    [ ! -L /usr/lib/blixard ] || rm /usr/lib/blixard
    rm -rf /run/blixard /run/blixard-node
    [ ! -d /run/systemd/system ] || systemctl daemon-reload
fi
