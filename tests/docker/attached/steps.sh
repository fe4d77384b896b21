# shellcheck shell=bash disable=SC2154 # record.sh sets `client`
# `compose up` in the foreground. The service `test` ends with 0 at first, and with 1 more in each later run.
hears first 0 compose up --no-deps test
hears again 0 compose up --no-deps test
# Without the removal, this version of Docker would replace the container because of --no-deps.
ends remove 0 compose rm -f
hears exit-code 0 compose up --exit-code-from test
hears exit-code-again 1 compose up --exit-code-from test
states aborted
hears failure 2 compose up --abort-on-container-exit --no-attach db
interrupt() {
    timeout --foreground 600 "$client" compose up db &
    soon 300 grep -q 'says db' /tmp/out >&2
    sleep 5
    kill -INT $!
    wait $!
}
hears interrupt 130 interrupt
states interrupted
hears failed-dependency 1 compose up --attach test report
hears not-attached 0 compose up --no-deps report silent
hears logs 0 compose logs test
ends down 0 compose --profile report down -v
