//! What users of docker, incus or kubectl type, and what Blixard has instead.

/// What to do instead of commands or options that Blixard does not have.
pub struct Hint {
    /// Commands, or options with their command. An option alone stands for that of any command, and `*` for
    /// any further word.
    pub words: &'static [&'static str],
    /// Why Blixard does not have them.
    pub reason: &'static str,
    /// What to type instead.
    pub instead: &'static str,
}

const NO_FORMAT: &str = "there are no templates; use a program such as jq";

/// All hints.
pub const HINTS: &[Hint] = &[
    Hint {
        words: &[
            "buildx",
            "build --push",
            "build --ssh",
            "build --build-context",
            "build --cache-from",
            "build --cache-to",
            "build --no-cache-filter",
        ],
        reason: "`build` has only the options in `blixard build --help`",
        instead: "docker build -t NAME . && docker save NAME | blixard image import - --name NAME",
    },
    Hint {
        words: &["import", "image load"],
        reason: "images are imported by `image import`",
        instead: "blixard image import FILE",
    },
    Hint {
        words: &["login", "logout"],
        reason: "`pull` and `run` use the credentials that docker and podman have on this machine",
        instead: "docker login REGISTRY",
    },
    Hint {
        words: &["push", "image push"],
        reason: "Blixard only downloads images",
        instead: "docker push IMAGE",
    },
    Hint {
        words: &["init"],
        reason: "`create` creates a VM without starting it, and `cluster init` creates a cluster",
        instead: "blixard create --name NAME IMAGE; blixard cluster init",
    },
    Hint {
        words: &["start -a", "start --attach", "start -i", "start --interactive"],
        reason: "`start` does not connect to the VM",
        instead: "blixard start VM, then blixard logs -f VM or blixard attach VM",
    },
    Hint {
        words: &["create -f", "create --filename", "launch"],
        reason: "`run` creates and starts a VM, and `apply` creates what a file describes",
        instead: "blixard run -d --name NAME IMAGE; blixard apply -f FILE",
    },
    Hint {
        words: &["job create", "cronjob", "cron"],
        reason: "`run` creates jobs",
        instead: "blixard run --name NAME --schedule \"0 3 * * *\" IMAGE; blixard run --retries 3 IMAGE",
    },
    Hint {
        words: &["job stop", "job kill", "job cancel"],
        reason: "`job ls JOB` shows the VM of a run, which `stop` ends",
        instead: "blixard job ls JOB; blixard stop VM",
    },
    Hint {
        words: &["replace"],
        reason: "`apply` gives an application the state in a file",
        instead: "blixard apply -f FILE",
    },
    Hint {
        words: &["rollout undo", "rollout restart", "rollout history", "rollout pause", "rollout resume"],
        reason: "`apply` changes one VM after the other, waits until each is healthy, and can go back",
        instead: "blixard apply --rollback -f FILE; blixard restart VM; blixard rollout status APPLICATION",
    },
    Hint {
        words: &["autoscale"],
        reason: "the number of VMs of a service is set by its file or by `scale`",
        instead: "blixard scale SERVICE=N",
    },
    Hint {
        words: &["scale --replicas"],
        reason: "the number follows the name of the service",
        instead: "blixard scale SERVICE=N",
    },
    Hint {
        words: &["delete *"],
        reason: "`delete` removes what a file describes, and `rm` removes VMs by name",
        instead: "blixard rm -f VM",
    },
    Hint {
        words: &["top *"],
        reason: "`top` shows all VMs and hosts, and `stats` shows single VMs",
        instead: "blixard top; blixard stats VM",
    },
    Hint {
        words: &["apply -k", "apply --kustomize", "apply -R", "apply --recursive"],
        reason: "a file describes a whole application",
        instead: "blixard apply -f FILE",
    },
    Hint {
        words: &["cordon", "uncordon", "drain", "taint"],
        reason: "these are commands of `node`",
        instead: "blixard node cordon NODE; blixard node drain NODE; blixard node set --taint KEY:no-schedule NODE",
    },
    Hint {
        words: &["auth", "certificate"],
        reason: "tokens give users their rights",
        instead: "blixard token create NAME --role viewer",
    },
    Hint {
        words: &["namespace", "namespaces", "project", "projects"],
        reason: "a project exists as soon as something in it does",
        instead: "blixard -p NAME run IMAGE; blixard quota ls",
    },
    Hint {
        words: &[
            "use-context",
            "config use-context",
            "config get-contexts",
            "config current-context",
            "remote",
        ],
        reason: "these are commands of `context`",
        instead: "blixard context add NAME --host URL; blixard context use NAME; blixard context ls",
    },
    Hint {
        words: &["copy *"],
        reason: "`copy` leads to another cluster, and `fork` copies within one",
        instead: "blixard fork VM NAME; blixard copy VM --to CONTEXT",
    },
    Hint {
        words: &["context update", "config set-context"],
        reason: "a context is replaced as a whole",
        instead: "blixard context add NAME --replace --host URL",
    },
    Hint {
        words: &["run --image"],
        reason: "the image follows the options",
        instead: "blixard run -d --name NAME IMAGE",
    },
    Hint {
        words: &["run --replicas"],
        reason: "`replicas` in a file creates several VMs alike",
        instead: "blixard apply -f FILE",
    },
    Hint {
        words: &["logs -c", "logs --container", "exec -c", "exec --container"],
        reason: "a VM has one workload",
        instead: "leave out the option",
    },
    Hint {
        words: &["logs --previous"],
        reason: "the output of earlier starts is printed too",
        instead: "blixard logs VM",
    },
    Hint {
        words: &["compose stats", "compose events", "compose attach"],
        reason: "`compose ps` shows the names of the VMs, which other commands take",
        instead: "blixard stats VM; blixard events --filter vm=VM; blixard attach VM",
    },
    Hint {
        words: &["compose volumes"],
        reason: "the label `blixard.app` names the application of a volume",
        instead: "blixard volume ls -l blixard.app=NAME; blixard compose config --volumes",
    },
    Hint {
        words: &["compose commit", "compose export"],
        reason: "`commit` makes an image from one VM, and `cp` copies its files",
        instead: "blixard commit VM IMAGE; blixard compose cp SERVICE:/PATH - >FILE.tar",
    },
    Hint {
        words: &["compose watch", "compose up --watch", "compose up -w"],
        reason: "changed files arrive with the next `up`, or at once in a folder that the host shares",
        instead: "blixard compose up -d; blixard share --help",
    },
    Hint {
        words: &["compose --dry-run", "compose up --dry-run", "compose down --dry-run"],
        reason: "`diff` shows what `up` would change, and `compose ps -a` what `down` would remove",
        instead: "blixard diff -f compose.yaml",
    },
    Hint {
        words: &["compose up --always-recreate-deps"],
        reason: "--force-recreate applies to the services that you name",
        instead: "blixard compose up -d --force-recreate SERVICE DEPENDENCY",
    },
    Hint {
        words: &["compose exec --privileged"],
        reason: "a command has the capabilities of its service",
        instead: "blixard compose exec -u root SERVICE COMMAND; blixard compose run --cap-add ALL SERVICE",
    },
    Hint {
        words: &["compose --compatibility", "compose --parallel"],
        reason: "`deploy` always applies, and the cluster decides how many VMs start at once",
        instead: "leave out the option",
    },
    Hint {
        words: &["compose push", "compose publish", "compose build --push"],
        reason: "Blixard only downloads images",
        instead: "docker compose push",
    },
    Hint {
        words: &["compose down --rmi"],
        reason: "images are removed separately",
        instead: "blixard compose down; blixard image rm IMAGE",
    },
    Hint {
        words: &["edit", "patch", "set", "config set", "config edit", "config device", "label", "annotate"],
        reason: "VMs are changed by `update`",
        instead: "blixard update VM -m 1G -e NAME=VALUE --label KEY=VALUE",
    },
    Hint {
        words: &["update --name"],
        reason: "VMs are renamed by `rename`",
        instead: "blixard rename VM NAME",
    },
    Hint {
        words: &["reboot", "reset"],
        reason: "VMs are restarted by `restart`",
        instead: "blixard restart VM",
    },
    Hint {
        words: &["container", "get", "list"],
        reason: "`ps` lists VMs, and other things have an `ls` of their own",
        instead: "blixard ps; blixard node ls; blixard inspect VM -o yaml",
    },
    Hint {
        words: &["describe", "config show"],
        reason: "details are shown by `inspect`",
        instead: "blixard inspect VM",
    },
    Hint {
        words: &["ssh", "shell", "sh"],
        reason: "`exec` runs commands in a VM, and needs no SSH",
        instead: "blixard exec -it VM sh",
    },
    Hint {
        words: &["file push", "file pull"],
        reason: "files are copied by `cp`",
        instead: "blixard cp FILE VM:/PATH; blixard cp VM:/PATH FILE",
    },
    Hint {
        words: &["move"],
        reason: "`migrate` moves VMs to other nodes, and `rename` renames them",
        instead: "blixard migrate VM --to NODE; blixard rename VM NAME",
    },
    Hint {
        words: &["storage volume"],
        reason: "`volume` manages volumes, and `run -v` mounts them",
        instead: "blixard volume create NAME; blixard run -v NAME:/PATH IMAGE",
    },
    Hint {
        words: &["export"],
        reason: "files are copied out of VMs by `cp`",
        instead: "blixard cp VM:/ - > files.tar",
    },
    Hint {
        words: &["system"],
        reason: "images and volumes are removed separately",
        instead: "blixard image prune; blixard volume ls",
    },
    Hint {
        words: &["info", "status", "cluster-info"],
        reason: "`cluster status` and `node ls` show the cluster and its hosts",
        instead: "blixard cluster status; blixard node ls",
    },
    Hint {
        words: &["volume create --driver", "volume create -d"],
        reason: "a volume is on a host, or in a Ceph pool that `storage add` has added",
        instead: "blixard volume create --storage STORAGE NAME",
    },
    Hint {
        words: &["volume prune"],
        reason: "volumes are deleted by name only",
        instead: "blixard volume ls; blixard volume rm NAME",
    },
    Hint {
        words: &["expose", "forward"],
        reason: "ports are published by `run` and `update`",
        instead: "blixard update VM -p 8080:80; or until Ctrl-C: blixard port-forward VM 8080:80",
    },
    Hint {
        words: &[
            "run --device-read-bps",
            "run --device-write-bps",
            "run --device-read-iops",
            "run --device-write-iops",
            "run --io-maxbandwidth",
            "run --io-maxiops",
        ],
        reason: "limits of a VM are for each of its disks, and for reads and writes together",
        instead: "blixard run --disk-bps 50MB --disk-iops 500 IMAGE",
    },
    Hint {
        words: &["run -a", "run --attach"],
        reason: "`run` shows both outputs, and -i connects the input",
        instead: "blixard run -i IMAGE 2>/dev/null",
    },
    Hint {
        words: &["run --cidfile"],
        reason: "`run -d` and `create` print the id",
        instead: "blixard run -d IMAGE > FILE",
    },
    Hint {
        words: &["run --cpu-quota", "run --cpu-count", "run --cpu-percent"],
        reason: "a VM has whole vCPUs",
        instead: "blixard run --cpus 2 IMAGE",
    },
    Hint {
        words: &["run --detach-keys"],
        reason: "the keys are always ctrl-p ctrl-q",
        instead: "leave out the option",
    },
    Hint {
        words: &["run --ip6", "run --link-local-ip"],
        reason: "only the IPv4 address of a VM can be chosen",
        instead: "blixard run --ip ADDRESS IMAGE",
    },
    Hint {
        words: &["run --label-file"],
        reason: "labels are given one by one, or in a compose file",
        instead: "blixard run -l KEY=VALUE IMAGE",
    },
    Hint {
        words: &["run --storage-opt"],
        reason: "a VM has a disk of its own",
        instead: "blixard run --disk 20G IMAGE",
    },
    Hint {
        words: &["run --use-api-socket"],
        reason: "there is no Docker that the VM could use",
        instead: "leave out the option",
    },
    Hint {
        words: &["run --volumes-from"],
        reason: "VMs share volumes by name",
        instead: "blixard volume create --shared NAME; blixard run -v NAME:/PATH IMAGE",
    },
    Hint {
        words: &["ps --format"],
        reason: NO_FORMAT,
        instead: "blixard ps -o json | jq -r '.[] | [.name, .phase] | @tsv'",
    },
    Hint { words: &["inspect --format", "inspect -f"], reason: NO_FORMAT, instead: "blixard inspect VM" },
    Hint {
        words: &["stats --format"],
        reason: NO_FORMAT,
        instead: "blixard stats --no-stream -o json | jq -r '.[] | [.name, .cpu_percent] | @tsv'",
    },
    Hint {
        words: &["events --format"],
        reason: NO_FORMAT,
        instead: "blixard events -o json | jq -r '.[] | [.name, .action] | @tsv'",
    },
    Hint {
        words: &["-n", "--namespace"],
        reason: "namespaces are called projects",
        instead: "blixard -p PROJECT ps",
    },
];
