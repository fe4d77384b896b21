#!/bin/sh
# Prints what a process sees, as lines of a key, a tab and a value. It runs in containers and in VMs.
#   probe process|system|FOLDER...
# Each part starts few programs, because guests are emulated.

say() { printf '%s\t%s\n' "$1" "$2"; }
tab=$(printf '\t')

process() {
    tr '\0' '\n' </proc/$$/environ | sed "s/^/env /; s/=/$tab/"
    sed -nE "s/[[:space:]]+/ /g; s/ $//
        s/^(Umask|Uid|Gid|Groups|SigBlk|Cap...|NoNewPrivs|Seccomp): ?/status \1$tab/p" /proc/$$/status
    sed -nE "s/^Max ([a-z ]*[a-z])  +([0-9]+|unlimited) +([0-9]+|unlimited).*/limit \1$tab\2 \3/p" /proc/$$/limits
    say folder "$PWD"
    say oom "$(cat /proc/$$/oom_score_adj)"
    say "process 1" "$(cat /proc/1/comm)"
}

system() {
    say hostname "$(hostname)"
    say interfaces "$(cd /sys/class/net && echo eth* lo)"
    stat -c "file %n$tab%A %u:%g" / /.[a-z]* /* /etc/* /run/* 2>/dev/null
    stat -c "device %n$tab%A %u:%g %t,%T" /dev/*
    for link in /dev/* /etc/*; do [ ! -L "$link" ] || say "link $link" "$(readlink "$link")"; done
    awk '{ flags = ""; count = split($4, all, ",")
           for (i = 1; i <= count; i++) if (all[i] ~ /^(r[ow]|nosuid|nodev|noexec)$/) flags = flags " " all[i]
           top[$2] = $3 flags }
         END { for (path in top) print "mount " path "\t" top[path] }' /proc/mounts
    df -k /dev/shm | awk 'NR == 2 { print "size /dev/shm\t" $2 }'
    own=$(ip -4 -o address | awk '$2 != "lo" { sub("/.*", "", $4); printf " %s ", $4 }')
    awk -v own="$own" \
        '!/^#/ { for (i = 2; i <= NF; i++) print "hosts " $i "\t" (index(own, " " $1 " ") ? "own" : $1) }' /etc/hosts
    sed -n "s/^\([a-z]*\) /resolver \1$tab/p" /etc/resolv.conf
    say "content /etc/hostname" "$(cat /etc/hostname)"
    sysctl net.core.somaxconn net.ipv4.ip_unprivileged_port_start net.ipv4.ping_group_range kernel.domainname |
        sed "s/$tab/ /g; s/^/sysctl /; s/ = /$tab/"
}

tree() {
    find "$1" -exec stat -c "file %n$tab%A %u:%g" {} +
    find "$1" -type f -exec awk '{ print "content " FILENAME "\t" $0 }' {} +
    find "$1" | while read -r path; do
        if [ -L "$path" ]; then
            say "link $path" "$(readlink "$path")"
        elif ! touch -c "$path" 2>/dev/null; then
            say "read-only $path" yes
        fi
    done
}

for part; do
    case $part in
    /*) tree "$part" ;;
    *) "$part" ;;
    esac
done
