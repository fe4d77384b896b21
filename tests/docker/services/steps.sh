# shellcheck shell=bash disable=SC2016 # the guest expands these variables
# Order, output and exit code of the commands that manage services.
for list in services volumes profiles images quiet; do prints config-$list 0 through sort compose config --$list; done
prints config 0 through 'grep -c "^  web:" || :' compose config
prints stop-nothing 0 compose stop
prints unknown-service 1 compose up -d nothing
changes create 0 compose create
states created
changes start 0 compose start
changes up-unchanged 0 compose up --wait
states running
prints ps 0 through 'head -n 1 | tr -s " "' compose ps
prints ps-services 0 compose ps --services
prints ps-quiet 0 through 'wc -l' compose ps -q db
prints ps-template 0 compose ps --format '{{.Service}}: {{ .Health }}'
prints ps-ports 0 through 'jq -c ".Publishers[] | select(.URL != \"::\")" | jq -cS . | sort' compose ps --format json db
prints ls 0 through 'jq -c "map([.Name, .Status])"' compose ls --format json
prints images 0 through 'jq -c "map([.ContainerName, .Repository, .Tag]) | sort"' compose images --format json
prints top 0 through 'grep -c " sleep 9999 *$"' compose top db
prints port 0 compose port db 80
prints port-udp 0 compose port --protocol udp db 53
prints port-unknown 1 compose port db 81
prints logs 0 compose logs --no-color db
prints logs-plain 0 compose logs --no-log-prefix --tail all

prints exec 3 compose exec -T -u app -w /tmp -e A=b web sh -c 'echo $A $PWD $(id -u); cat; exit 3' <<<input
prints exec-detached 0 compose exec -d web sh -c 'sleep 1; echo late; echo done >/tmp/late'
prints exec-result 0 compose exec -T web timeout 60 sh -c 'until cat /tmp/late; do sleep 1; done'
changes scale 0 compose scale web=2
echo copied >file
prints cp-in 0 compose cp file web:/tmp/
prints cp-out 0 compose cp --index 2 web:/tmp/file back
prints cp-result 0 cat back
prints exec-index 1 compose exec -T --index 2 web cat /tmp/late
changes scale-down 0 compose scale web=1
VERSION=2 changes no-recreate 0 compose up -d --no-recreate

changes restart 0 compose restart db
ends healthy 0 compose up --wait
changes stop 0 compose stop
states stopped
prints ps-exited 0 compose ps --services --status exited
prints exec-stopped 1 compose exec -T web true
changes no-deps 0 compose up --wait --no-deps web
{ sleep 5; compose kill -s USR1 web >/dev/null 2>&1; } &
ends wait 9 compose wait web
wait
changes profile 0 compose up -d admin
changes rm 0 compose rm -f web
prints kill 0 compose kill admin
states killed
ends create-again 0 compose up --no-start
changes down-service 0 compose down -t 1 db
states rest
ends down 0 compose --profile tools down -v
prints ls-empty 0 compose ls -aq
