//! Forms of `docker run` that clap would read differently. They are rewritten before it sees them.

use std::ffi::OsString;

use clap::{Arg, Command};

/// Whether this command is `run` or `create`.
pub fn takes_image(command: &Command) -> bool {
    let has = |id: &str| command.get_arguments().any(|arg| arg.get_id() == id);
    has("hostname") && has("detach")
}

/// The words that replace `-h NAME` and `--flag=BOOL`. A `-h` without a name still asks for help.
pub fn respelled(word: &str, next: Option<&OsString>, command: &Command) -> Option<Vec<OsString>> {
    let is_flag = |is_named: &dyn Fn(&Arg) -> bool| {
        command.get_arguments().any(|arg| is_named(arg) && !arg.get_action().takes_values())
    };
    let are_flags =
        |letters: &str| letters.chars().all(|letter| is_flag(&|arg| arg.get_short() == Some(letter)));
    let rest = word.strip_prefix('-')?;
    if let Some((flags, name)) = rest.split_once('h').filter(|(flags, _)| are_flags(flags)) {
        let option = match name.trim_prefix('=') {
            "" if next?.as_encoded_bytes().starts_with(b"-") => return None,
            "" => "--hostname".to_owned(),
            name => format!("--hostname={name}"),
        };
        let flags = (!flags.is_empty()).then(|| format!("-{flags}"));
        return Some(flags.into_iter().chain([option]).map(OsString::from).collect());
    }
    let (name, value) = rest.split_once('=')?;
    let is_known = match name.strip_prefix('-') {
        Some(long) => is_flag(&|arg| arg.get_long() == Some(long)),
        None => name.len() == 1 && are_flags(name),
    };
    match value {
        "true" if is_known => Some(vec![format!("-{name}").into()]),
        // Ctrl-C always stops the VM.
        "false" if is_known && name != "-sig-proxy" => Some(vec![]),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;
    use clap::error::ErrorKind;

    use crate::args::cli::{Cli, Command};
    use crate::options::run::RunOptions;

    fn run(words: &str) -> Result<RunOptions, clap::Error> {
        let words: Vec<_> = ["blixard", "run"].into_iter().chain(words.split(' ')).map(Into::into).collect();
        let Command::Run(run) = Cli::from_arg_matches(&crate::args::parse(&words)?)?.command else {
            panic!()
        };
        Ok(*run)
    }

    #[test]
    fn h_with_a_name_is_the_host_name_and_alone_asks_for_help() {
        for words in ["-d -h box img", "-dh box img", "-hbox -d img", "-d=true -h=box --rm=false img"] {
            let run = run(words).unwrap();
            assert_eq!(run.settings.names.hostname.as_deref(), Some("box"), "{words}");
            assert!(run.detach && !run.rm && run.image == "img", "{words}");
        }
        for words in ["-h", "-d -h", "-h -d img"] {
            assert_eq!(run(words).unwrap_err().kind(), ErrorKind::DisplayHelp, "{words}");
        }
        assert_eq!(run("-w/home img").unwrap().settings.workdir.as_deref(), Some("/home"));
    }

    #[test]
    fn what_follows_the_image_belongs_to_the_program() {
        for command in
            ["-c fsync=off", "-p 6380", "-d --name web", "-o json", "-h db", "--help", "sh -h x", "-v -- -x"]
        {
            let run = run(&format!("--privileged img {command}")).unwrap();
            assert_eq!(run.command.join(" "), command);
            assert!(!run.detach && run.name.is_none() && run.settings.network.publish.is_empty());
        }
        assert_eq!(run("img -- -p 1").unwrap().command, ["-p", "1"]);
        assert_eq!(run("--privileged -p 80:80 img").unwrap().settings.network.publish.len(), 1);
    }

    #[test]
    fn what_follows_the_vm_belongs_to_the_program_except_in_the_form_of_kubectl() {
        let exec = |words: &str| {
            let words: Vec<_> = words.split(' ').map(Into::into).collect();
            let cli = Cli::from_arg_matches(&crate::args::parse(&words).unwrap()).unwrap();
            let Command::Exec(exec) = cli.command else { panic!() };
            (exec.tty, exec.command.join(" "))
        };
        assert_eq!(exec("blixard exec web -t sh"), (false, "-t sh".into()));
        assert_eq!(exec("blixard exec web ls -t -- x"), (false, "ls -t -- x".into()));
        assert_eq!(exec("blixard exec web -it -- sh -l"), (true, "sh -l".into()));
    }

    #[test]
    fn each_option_of_docker_run_is_known_or_has_a_hint() {
        let all = "add-host annotation attach blkio-weight blkio-weight-device cap-add cap-drop \
            cgroup-parent cgroupns cidfile cpu-count cpu-percent cpu-period cpu-quota cpu-rt-period \
            cpu-rt-runtime cpu-shares cpus cpuset-cpus cpuset-mems detach detach-keys device \
            device-cgroup-rule device-read-bps device-read-iops device-write-bps device-write-iops \
            disable-content-trust dns dns-option dns-search domainname entrypoint env env-file expose gpus \
            group-add health-cmd health-interval health-retries health-start-interval health-start-period \
            health-timeout hostname init interactive io-maxbandwidth io-maxiops ip ip6 ipc isolation \
            kernel-memory label label-file link link-local-ip log-driver log-opt mac-address memory \
            memory-reservation memory-swap memory-swappiness mount name network network-alias no-healthcheck \
            oom-kill-disable oom-score-adj pid pids-limit platform privileged publish publish-all pull quiet \
            read-only restart rm runtime security-opt shm-size sig-proxy stop-signal stop-timeout \
            storage-opt sysctl tmpfs tty ulimit use-api-socket user userns uts volume volume-driver \
            volumes-from workdir";
        let is_unexplained = |name: &&str| {
            run(&format!("--{name} 1 img")).is_err_and(|error| {
                error.kind() == ErrorKind::UnknownArgument && crate::args::hints::explain(&error).is_none()
            })
        };
        assert_eq!(all.split(' ').filter(is_unexplained).collect::<Vec<_>>(), [""; 0]);
    }

    #[test]
    fn harmless_options_are_accepted_unless_their_value_needs_the_host() {
        let words =
            "--init --device /dev/fuse --ipc=host --memory-swap -1 -c 512 --log-opt a=b --expose 81 -P img";
        assert_eq!(run(words).unwrap().settings.attachments().unwrap().ports, ["81".parse().unwrap()]);
        for wrong in ["--device /dev/dri", "--pid host", "--log-driver gelf", "--runtime nvidia"] {
            assert!(
                run(&format!("{wrong} img")).unwrap_err().to_string().contains("leave it out"),
                "{wrong}"
            );
        }
    }
}
