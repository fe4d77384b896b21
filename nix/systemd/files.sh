# shellcheck shell=sh disable=SC2154 # the caller sets `units`
# shellcheck disable=SC3013 # dash, bash and busybox have -ef
# Functions that lay out the files of Blixard. install.sh and package.sh read them.

# The programs that users do not start themselves. systemd may start them there on hosts with SELinux.
libexec=/usr/libexec/blixard

# make_tree PROGRAMS TREE: puts all files below the folder TREE, with the paths that they have on a host.
make_tree() {
    mkdir -p "$2/usr/bin" "$2$libexec" "$2/usr/share/blixard/settings"
    cp "$1/blixard" "$2/usr/bin/"
    for program in blixard-node blixard-agent blixard-names blixard-netd blixard-vmm blixard-init; do
        # `make release` builds these two programs as one file.
        if [ $program = blixard-names ] && [ "$1/$program" -ef "$1/blixard-node" ]; then
            ln "$2$libexec/blixard-node" "$2$libexec/$program"
        else
            cp "$1/$program" "$2$libexec/"
        fi
    done
    # Only backups to a target need this program, and build scripts for version 0.1.0 do not build it.
    if [ -e "$1/blixard-backup" ]; then
        cp "$1/blixard-backup" "$2$libexec/"
    else
        echo "warning: $1 has no blixard-backup, which backup targets need; make release builds it" >&2
    fi
    if [ -e "$1/blixard-fs" ]; then
        cp "$1/blixard-fs" "$2$libexec/"
    else
        echo "warning: $1 has no blixard-fs, which shared folders and volumes need; make release builds it" >&2
    fi
    for program in blixard-link blixard-rbd; do [ ! -e "$1/$program" ] || cp "$1/$program" "$2$libexec/"; done
    if [ -e "$1/blixard-witness" ]; then
        cp "$1/blixard-witness" "$2$libexec/"
    else
        echo "warning: $1 has no blixard-witness, which doctor --try --long needs; make release builds it" >&2
    fi
    chmod 755 "$2/usr/bin/"* "$2$libexec/"*
    for folder in systemd/system sysusers.d tmpfiles.d sysctl.d; do mkdir -p "$2/usr/lib/$folder"; done
    cp "$units"/*.service "$units"/*.socket "$2/usr/lib/systemd/system/"
    cp "$units/blixard.sysusers" "$2/usr/lib/sysusers.d/blixard.conf"
    cp "$units/blixard.tmpfiles" "$2/usr/lib/tmpfiles.d/blixard.conf"
    cp "$units/blixard.sysctl" "$2/usr/lib/sysctl.d/60-blixard.conf"
    cp "$units"/*.toml "$units/netd.env" "$2/usr/share/blixard/settings/"
    if [ -e "$1/blixard-rbd" ]; then
        # The rules that probe disks begin at number 60.
        mkdir -p "$2/usr/lib/udev/rules.d"
        cp "$units/blixard.rules" "$2/usr/lib/udev/rules.d/58-blixard.rules"
    else
        rm "$2/usr/lib/systemd/system/"blixard-rbd.* "$2/usr/share/blixard/settings/rbd.toml"
        echo "warning: $1 has no blixard-rbd, which volumes on Ceph need; make release builds it" >&2
    fi
    if [ ! -e "$1/blixard-link" ]; then
        rm "$2/usr/lib/systemd/system/"blixard-link.* "$2/usr/share/blixard/settings/link.toml"
        echo "warning: $1 has no blixard-link, which hosts behind NAT need; make release builds it" >&2
    fi
    # Tests install from this folder alone, without the one beside it.
    if [ -d "$units/../network" ]; then
        mkdir -p "$2/usr/lib/NetworkManager/conf.d" "$2/usr/lib/systemd/network" "$2/usr/lib/firewalld/zones" \
            "$2/usr/lib/firewalld/policies"
        cp "$units/../network/NetworkManager.conf" "$2/usr/lib/NetworkManager/conf.d/60-blixard.conf"
        cp "$units/../network/networkd.network" "$2/usr/lib/systemd/network/10-blixard.network"
        cp "$units/../network/udev.link" "$2/usr/lib/systemd/network/10-blixard.link"
        cp "$units/../network/firewalld.xml" "$2/usr/lib/firewalld/zones/blixard.xml"
        cp "$units/../network/firewalld-mesh.xml" "$2/usr/lib/firewalld/policies/blixard-mesh.xml"
    fi
    if [ -d "$units/../monitoring" ]; then
        mkdir -p "$2/usr/share/blixard/monitoring"
        cp "$units/../monitoring/alerts.yml" "$units/../monitoring/dashboard.json" "$2/usr/share/blixard/monitoring/"
    fi
    # The program itself knows its commands and options.
    share=$2/usr/share
    mkdir -p "$share/bash-completion/completions" "$share/zsh/site-functions" "$share/fish/vendor_completions.d" "$share/man/man1"
    # These stubs generate the completions on first use. The full scripts would take 1 MiB.
    # shellcheck disable=SC2016 # the user's shell expands it
    echo 'eval "$(blixard completion bash)"' >"$share/bash-completion/completions/blixard"
    # shellcheck disable=SC2016 # the user's shell expands it
    printf '%s\n' '#compdef blixard' 'eval "$(blixard completion zsh)"' '_blixard "$@"' >"$share/zsh/site-functions/_blixard"
    echo 'blixard completion fish | source' >"$share/fish/vendor_completions.d/blixard.fish"
    "$1/blixard" man-pages "$share/man/man1"
    # With a strict umask, the copies would be closed to other users.
    chmod -R u+rwX,go+rX,go-w "$2"
}

# copy_tree TREE: copies the files below TREE to this host. TREE may have been unpacked with a strict umask.
copy_tree() {
    install -d -m 755 "$libexec"
    for program in "$1/usr/bin/blixard" "$1$libexec"/*; do
        path=${program#"$1"}
        # Replace the old file by a new one: the file of a running program cannot be written.
        rm -f "$path.new"
        # The name server comes first in the list.
        if [ "$path" = "$libexec/blixard-node" ] && [ "$program" -ef "$1$libexec/blixard-names" ]; then
            ln "$libexec/blixard-names" "$path.new" 2>/dev/null || :
        fi
        [ -e "$path.new" ] || install -m 755 "$program" "$path.new"
        mv "$path.new" "$path"
    done
    tar -C "$1" --mode=u+rwX,go+rX,go-w -cf - usr/lib usr/share | tar -C / -xf - --no-same-owner --no-overwrite-dir
    ! command -v restorecon >/dev/null || restorecon -R "$libexec" /usr/bin/blixard
}

# Removes what copy_tree has copied.
remove_files() {
    rm -rf "$libexec" /usr/share/blixard /usr/share/doc/blixard
    [ ! -L /usr/lib/blixard ] || rm /usr/lib/blixard
    (cd /usr/lib && rm -f systemd/system/blixard-* sysusers.d/blixard.conf tmpfiles.d/blixard.conf sysctl.d/60-blixard.conf \
        NetworkManager/conf.d/60-blixard.conf systemd/network/10-blixard.network systemd/network/10-blixard.link \
        firewalld/zones/blixard.xml firewalld/policies/blixard-mesh.xml udev/rules.d/58-blixard.rules)
    (cd /usr/share && rm -f bash-completion/completions/blixard zsh/site-functions/_blixard \
        fish/vendor_completions.d/blixard.fish man/man1/blixard.1* man/man1/blixard-*.1*)
    rm -f /usr/bin/blixard
}
