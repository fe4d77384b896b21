# shellcheck shell=bash disable=SC2016 # the guest expands these variables
# `compose run`.
echo given >file
prints options 4 compose run --rm --no-deps -T -e 'A=$line' -w /notes -v "$PWD/file:/file:ro" \
    --entrypoint 'sh -c' tool \
    'echo $A $B $PWD; cat /file -; echo kept | tee note >/scratch/note; echo error >&2; exit 4' <<<input
states nothing
prints dependency 0 compose run --rm tool
prints named 0 compose run --name once -u app tool sh -c 'id -un; cat /notes/note; ls /scratch'
ends detached 0 compose run -d --name server --service-ports tool httpd -f -h /notes
prints page 0 curl -sS --retry 30 --retry-delay 1 --retry-all-errors http://127.0.0.1:18081/note
changes up 0 compose up -d
states all
prints ps 0 compose ps --format '{{.Name}}'
prints volume-in-use 0 compose run --rm db cat /rows/index.html
ends down 0 compose --profile tools down -v -t 1 --remove-orphans
states end
