#!/bin/sh
# Works in a shared folder with blixard-fs, and with QEMU and virtiofsd, in turns. Must run as root.
#   share.sh FOLDER-OF-THE-PROGRAMS [TURNS [JOB...]]
# With VMM=kvm, the guest of blixard-fs runs in blixard-vmm. Otherwise QEMU emulates both guests. DAEMON=root
# measures a volume instead of the folder of a user. FILES is the number of small files.
set -eu
here=$(dirname "$0") programs=$(realpath "$1") turns=${2:-5} files=${FILES:-20000}
# The daemon has a descriptor for each file in the guest's cache.
prlimit --pid $$ --nofile=$((files * 5 / 2)) || { echo "cannot allow enough open files; lower FILES" >&2 && exit 1; }
shift $(($# < 2 ? $# : 2))
[ $# -gt 0 ] || set -- read write read_4k git_status first_git_status unpack
folder=$(mktemp -d /var/tmp/bench-share-XXXXXX)
work=$folder
# shellcheck source=samples.sh
. "$here/samples.sh"
# shellcheck source=../tests/plain-guests.sh
. "$here/../tests/plain-guests.sh"
trap 'stop_guests; rm -rf "$folder"' EXIT
trap 'exit 1' INT TERM

# A repository with files of up to 4 KiB, 20 in a folder, and an archive of them.
mkdir "$folder/files"
(
    cd "$folder/files"
    for number in $(seq 0 $(((files - 1) / 20))); do echo "repository/$((number / 40))/$number"; done | xargs mkdir -p
    awk -v files="$files" 'BEGIN { for (n = 0; n < files; n++) {
        file = sprintf("repository/%d/%d/%d.txt", n / 800, n / 20, n)
        printf "%d%" (n * 37 % 4096) "s\n", n, "" >file
        close(file)
    } }'
    tar -cf archive.tar repository
    git init -q repository
    git -C repository add .
    git -C repository -c user.name=bench -c user.email=bench@example.org -c gc.auto=0 commit -qm files
    git -C repository gc -q
    head -c 256M /dev/urandom >large
)
build_guest "$(command -v git)"
for side in ours peer; do
    cp -a "$folder/files" "$folder/$side"
    chown -R $user:$user "$folder/$side"
    git -c safe.directory='*' -C "$folder/$side/repository" status -s
done
start_guest ours "${DAEMON:-user}" "$folder/ours"
start_guest peer stock "$folder/peer"
for side in ours peer; do
    in_guest $side 'git config --file /tmp/git safe.directory "*" && cp archive.tar /tmp/'
done

# describe JOB SIDE TURN: prepares a turn. `line` does `amount` units of work, and prints `expected`. All files
# stay in the host's page cache, so the host's disk is not measured.
describe() {
    expected=
    case $1 in read | first_git_status | unpack) in_guest "$2" 'echo 3 >/proc/sys/vm/drop_caches' ;; esac
    case $1 in
    read) row="read a large file, MiB/s" amount=256 line='dd if=large of=/dev/null bs=1M status=none' ;;
    write)
        row="write a large file, MiB/s" amount=256
        line='dd if=/dev/zero of=large bs=1M count=256 conv=notrunc status=none'
        ;;
    read_4k)
        row="read 4 KiB without the guest's cache, requests/s" amount=5000
        line='dd if=large of=/dev/null bs=4k count=5000 iflag=direct status=none'
        ;;
    git_status | first_git_status)
        row="git status after an edit on the host, files/s" amount=$files
        [ "$1" = git_status ] || row="git status with empty caches in the guest, files/s"
        line='GIT_CONFIG_GLOBAL=/tmp/git git -C repository status -s 2>&1 | cat'
        # Each turn must find another file.
        edits=$((${edits:-0} + 1))
        git -c safe.directory='*' -C "$folder/$2/repository" diff --name-only | while read -r file; do
            truncate -s -1 "$folder/$2/repository/$file"
        done
        file=$((edits / 40))/$edits/$((edits * 20)).txt
        echo >>"$folder/$2/repository/$file"
        expected=" M $file"
        # Guests of virtiofsd trust their caches for a second.
        sleep 2
        ;;
    unpack) row="unpack an archive, files/s" amount=$files line="mkdir $3 && tar -xf /tmp/archive.tar -C $3" ;;
    esac
}

for job; do
    # Turn 0 only fills the caches.
    case $job in *git_status | read*) first=0 ;; *) first=1 ;; esac
    for turn in $(seq $first "$turns"); do
        column=0
        for side in ours peer; do
            describe "$job" $side "$turn"
            now && begin=$now
            output=$(in_guest $side "$line") || output="$output (failed)"
            now && rate=$((amount * 1000 / (now - begin)))
            [ "$output" = "$expected" ] || { echo "$job of $side has printed: $output" | head >&2 && exit 1; }
            echo "$job, turn $turn, $side: $rate"
            case $job in *git_status | unpack) goal="0.9, better 2" ;; *) goal=0.9 ;; esac
            [ "$turn" = 0 ] || add "$row" "$goal" $column "$rate"
            column=1
        done
    done
done
show
