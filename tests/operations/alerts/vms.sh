# shellcheck shell=sh
# Faults whose runbooks are about VMs.

# The kernel does not fit into the memory of these VMs.
failed_starts() {
    remove_vms
    quiet VmStartsFailing
    for number in 1 2 3; do run_vm "alerts-small-$number" rig1 --wait none --cold -m 32M busybox true; done
    fires VmStartsFailing rig1
    shows alerts-small-3 rig0 'blixard events'
    shows 'needs guest memory' rig0 'blixard inspect VM' VM=alerts-small-1
    runbook rig0 'blixard logs VM' VM=alerts-small-1
    remove_vms
}

unhealthy_vm() {
    remove_vms
    run_vm alerts-web rig2 --wait ready --health-interval 2s --health-retries 1 \
        --health-cmd 'test ! -e /dev/broken' busybox sh -c 'echo serving; exec sleep 100000'
    try blixard wait --for healthy --timeout 120s alerts-web
    quiet VmsUnhealthy
    try blixard exec alerts-web touch /dev/broken

    fires VmsUnhealthy
    shows unhealthy rig0 'blixard ps'
    shows unhealthy rig0 'blixard inspect VM' VM=alerts-web
    shows serving rig0 'blixard logs VM' VM=alerts-web
    # The guest's /dev is in memory, so the restart repairs it.
    runbook rig0 'blixard restart VM' VM=alerts-web
    try blixard wait --for healthy --timeout 120s alerts-web
    quiet VmsUnhealthy

    # These commands of the runbook for a slow disk need a VM.
    shows alerts-web rig0 'blixard stats' 'stats=stats --no-stream'
    runbook rig0 'blixard update --now --disk-bps RATE VM' RATE=50MB VM=alerts-web
    remove_vms
}

# The first run hangs, so the next one is skipped. Later runs find its file, and succeed.
skipped_and_failed_runs() {
    remove_job
    quiet JobFailed JobRunsSkipped
    try blixard run --name alerts-job --schedule '* * * * *' -v alerts-job:/data busybox \
        sh -c '[ ! -e /data/ran ] || exit 0; touch /data/ran; sync; echo hanging; exec sleep 100000'
    soon 180 sh -c 'blixard logs alerts-job-1 | grep -q hanging'

    fires JobRunsSkipped
    try blixard job pause alerts-job
    shows running rig0 'blixard job ls JOB' JOB=alerts-job
    runbook rig0 'blixard stop VM' VM=alerts-job-1

    fires JobFailed
    shows 'was stopped' rig0 'blixard job ls JOB' JOB=alerts-job
    shows hanging rig0 'blixard job logs JOB' JOB=alerts-job
    runbook rig0 'blixard job run JOB' JOB=alerts-job
    quiet JobFailed JobRunsSkipped
    remove_job
}

remove_job() {
    ! blixard job inspect alerts-job >/dev/null 2>&1 || try blixard job rm alerts-job
    ! blixard volume inspect alerts-job >/dev/null 2>&1 || try blixard volume rm alerts-job
}

# The VM of the schedule is gone when its run is due, in 15 to 75 s.
failed_and_late_schedule() {
    remove_schedule
    quiet ScheduleFailed ScheduleLate
    run_vm alerts-saved rig1 --wait ready busybox sleep 100000
    try blixard schedule create alerts-schedule --snapshot vm:alerts-saved \
        --cron "$(date -u -d '+75 sec' +%-M) * * * *"
    remove_vms

    fires ScheduleFailed
    fires ScheduleLate
    shows 'there is no vm' rig0 'blixard schedule ls'
    run_vm alerts-saved rig1 --wait ready busybox sleep 100000
    runbook rig0 'blixard schedule run SCHEDULE' SCHEDULE=alerts-schedule
    quiet ScheduleFailed ScheduleLate
    runbook rig0 'blixard schedule rm SCHEDULE' SCHEDULE=alerts-schedule
    remove_schedule
}

remove_schedule() {
    ! blixard schedule inspect alerts-schedule >/dev/null 2>&1 || try blixard schedule rm alerts-schedule
    for saved in $(blixard -o json snapshot ls | jq -r '.[].name | select(startswith("alerts-saved@"))'); do
        try blixard snapshot rm "$saved"
    done
    remove_vms
}
