# shellcheck shell=sh
# To be sourced.

# add_content SOCKET FOLDER: gives a node a default kernel and the image `stand-in`. Neither can run.
add_content() {
    kernel=$2/kernel
    # The fields of the Linux boot protocol that a node checks.
    put() { printf '%b' "$2" | dd of="$kernel" bs=1 seek=$(($1)) conv=notrunc status=none; }
    put 0x1f1 '\01'
    put 0x1fe '\0125\0252\0353\0146HdrS\017\02'
    put 0x20e '\0\020\0\01'
    put 0x236 '\01'
    put 0x1200 '6.1.0-test (builder)'
    put 8191 '\0'
    echo 6.1.0-test >"$2/release"
    tar -C "$2" -c kernel release |
        curl -fsS -o /dev/null --unix-socket "$1" --data-binary @- 'http://node/v1/kernels?name=default'
    tar -C "$2" -c release | blixard -H "$1" -q image import - --name stand-in >/dev/null
}
