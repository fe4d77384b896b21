# shellcheck shell=bash disable=SC2016 # the guest expands these variables
# Owners, modes and contents of stacked mounts, and which of them outlive each command.
mkdir app themes
echo client | tee app/main themes/dark site.conf >password
ln -s main app/link
chown -hR 1000:1000 app
chmod 750 app/main
chmod 640 password
look() { sees "$1" 0 compose exec -T app probe /srv /run/secrets; }

ends up 0 compose up -d
look first
ends write 0 compose exec -T -w /srv app sh -ec \
    'for folder in . seeded bare app app/modules missing memory; do echo workload >$folder/written; done'
prints client 0 ls app
ends restart 0 compose restart
look restarted
echo edited >site.conf
VERSION=2 ends change 0 compose up -d
look changed
ends renew 0 compose up -d -V
look renewed
ends down 0 compose down
ends up-again 0 compose up -d
look after-down
ends down-volumes 0 compose down -v
ends up-empty 0 compose up -d
look after-down-volumes
ends end 0 compose down -v
