# shellcheck shell=bash disable=SC2016 # the guest expands these variables
# What a workload sees with the defaults and with many settings, also after a restart.
look() {
    ends "$1" 0 compose up --wait
    for service in plain tuned; do sees "$service.$1" 0 compose exec -T $service cat /tmp/seen; done
}
look first
for service in plain tuned; do sees $service.exec 0 compose exec -T $service probe process; done
prints names 0 compose exec -T plain sh -c \
    'for name in tuned second_name box workload-tuned-1; do ping -c 1 $name >/dev/null && echo $name; done'
ends write 0 compose exec -T plain touch /run/mark /etc/mark /dev/mark /dev/shm/mark
ends restart 0 compose restart
look restarted
prints shm 0 compose exec -T plain ls /dev/shm
ends down 0 compose down -v

sees run 0 run --rm -h box -u 1234 -w /var -e A=b --ulimit nofile=500:600 --shm-size 8m --tmpfs /cache \
    --sysctl net.core.somaxconn=300 --add-host other:192.0.2.7 probe probe process system
ends unknown-program 127 run --rm probe nothing
