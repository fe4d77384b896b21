# guest-kernel.sh builds this from a tree of files that it has laid out, and adds the script that imports.
Name: blixard-guest-kernel
Version: %{kernel_version}
Release: 1
Summary: Default kernel for the VMs of Blixard
License: GPL-2.0-only
Recommends: blixard
# The modules must not count as modules of the host.
AutoReqProv: no
%global debug_package %{nil}
# Stripping would remove the signatures of modules.
%global __os_install_post %{nil}
%global _build_id_links none

%description
Linux with its modules, for hosts whose own kernel does not suit VMs. The host does not boot it.

%install
cp -a %{kernel_tree}/. %{buildroot}

%files
/usr/lib/blixard-guest-kernel
%dir /usr/share/doc/blixard-guest-kernel
%license /usr/share/doc/blixard-guest-kernel/*
