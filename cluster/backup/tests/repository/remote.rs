//! The program with a bucket: its errors, proxies and certificate authorities.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use blixard_backup::Bucket;
use blixard_backup_api::{ErrorKind, Place, Target, Upkeep, Worker};
use tokio::io::copy_bidirectional;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;

use crate::process::scripted;
use crate::server::{ADDRESS, Fate, Server, bucket, relayed, store};
use crate::support::{KEY, MIB, assert_restic_accepts, content, disk};
use crate::worker::{PROGRAM, SHOP, Site, assert_refused, snapshot_of};

fn target(bucket: Bucket, ca_pem: Option<String>) -> Target {
    let Bucket { endpoint, name, region, access_key, secret_key } = bucket;
    let prefix = "cluster 1/shop".into();
    Target {
        place: Place::Bucket { endpoint, name, prefix, region, access_key, secret_key, ca_pem },
        key: KEY.into(),
        read_only: false,
    }
}

#[tokio::test]
async fn a_bucket_that_cannot_be_addressed_is_refused_without_a_request() {
    let (site, listener) = (Site::new().await, TcpListener::bind("127.0.0.1:0").unwrap());
    let server = listener.local_addr().unwrap();
    let valid = Bucket { endpoint: format!("http://{server}"), ..bucket() };
    for (bucket, ca_pem, word) in [
        (Bucket { endpoint: format!("http://me:{KEY}@{server}"), ..valid.clone() }, None, "endpoint"),
        (Bucket { endpoint: "http://127.0.0.1:port".into(), ..valid.clone() }, None, "no valid port"),
        (valid.clone(), Some("text".into()), "no certificate"),
    ] {
        assert_refused(site.worker.prepare(&target(bucket, ca_pem)).await, ErrorKind::Invalid, &[word]);
    }
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_err());
}

/// A server that gives this answer to anything.
fn answering(scheme: &str, status: &'static str, body: &'static str) -> Target {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("{scheme}://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let answer = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            client.read(&mut [0; 8192]).and_then(|_| client.write_all(answer.as_bytes())).ok();
        }
    });
    target(Bucket { endpoint, ..bucket() }, None)
}

#[tokio::test]
async fn a_wrong_region_prefix_or_scheme_names_the_next_step() {
    let worker = Worker::new(PROGRAM.into());
    for (target, kind, end) in [
        (answering("http", "301 Moved\r\nx-amz-bucket-region: r2", ""), ErrorKind::Target, "use --region r2"),
        (answering("http", "400 No", "<Code>InvalidRegionName</Code>"), ErrorKind::Target, "with --region"),
        (answering("http", "404 No", "<Code>NoSuchKey</Code>"), ErrorKind::NotPrepared, "and the prefix"),
        (answering("https", "400 No", ""), ErrorKind::Target, "s3:http://"),
    ] {
        let error = worker.repositories(&target).await.unwrap_err();
        assert!(error.kind == kind && error.message.ends_with(end), "{error:?}");
    }
}

#[tokio::test]
#[ignore = "takes minutes; the suite `backups` runs it"]
async fn the_program_uses_a_bucket_and_explains_its_failures_in_time() {
    let Some(_server) = Server::start() else { return };
    let site = Site::at(target(bucket(), None).place, tempfile::tempdir().unwrap()).await;
    let (worker, data) = (&site.worker, disk(6 * MIB, &[(0, 6 * MIB)]));
    let first = site.save(snapshot_of(&disk(MIB, &[(0, MIB)]))).await.unwrap().id;
    let second = site.save(snapshot_of(&data)).await.unwrap().id;
    assert_eq!(worker.repositories(&site.target).await.unwrap(), [SHOP]);
    worker.remove(&site.target, SHOP, &[first]).await.unwrap();
    let done = worker.upkeep(&site.target, SHOP, true, (0, 1)).await;
    assert_eq!(done, Ok(Upkeep { pruned: true, damaged_files: 0 }));
    assert!(site.restore(&second).await.unwrap() == content(&data));
    assert_eq!(site.verify(&[second]).await, []);
    thread::spawn(|| assert_restic_accepts(&store(&bucket(), 120).below(SHOP).unwrap())).join().unwrap();

    let only = |method: &'static str, fate: fn() -> Fate| {
        relayed(move |request| if request.starts_with(method) { fate() } else { Fate::Pass })
    };
    for (bucket, words) in [
        (Bucket { secret_key: "wrong".into(), ..bucket() }, "check the access key"),
        (Bucket { name: "other".into(), ..bucket() }, "create the bucket"),
        (Bucket { endpoint: "http://127.0.0.1:1".into(), ..bucket() }, "refused"),
        (only("GET", || Fate::Stall), "did not answer within"),
        (only("PUT", || Fate::Stall), "did not answer within"),
        (only("PUT", || Fate::Answer(507)), "507"),
        (only("DELETE", || Fate::Answer(403)), "cannot delete"),
    ] {
        let began = Instant::now();
        let kind = if words == "507" { ErrorKind::Unwritable } else { ErrorKind::Target };
        assert_refused(worker.prepare(&target(bucket, None)).await, kind, &[words]);
        assert!(began.elapsed() < Duration::from_secs(17), "{words}");
    }

    // The namespace has no route to this address, so only the proxy can answer.
    let far = target(Bucket { endpoint: "http://192.0.2.1".into(), ..bucket() }, None);
    let proxy =
        relayed(|request| Fate::Answer(if request.contains("http://192.0.2.1/") { 407 } else { 400 }));
    for (direct, words) in [("", "the HTTP proxy"), ("192.0.2.1", "unreachable")] {
        let script = format!("HTTP_PROXY={} NO_PROXY={direct} no_proxy= exec \"$PROGRAM\"", proxy.endpoint);
        assert_refused(scripted(&site, &script).prepare(&far).await, ErrorKind::Target, &[words]);
    }

    let (secure, ca_pem) = behind_tls().await;
    assert_eq!(worker.list(&target(secure.clone(), Some(ca_pem)), SHOP).await.unwrap().len(), 1);
    assert_refused(
        worker.prepare(&target(secure, None)).await,
        ErrorKind::Target,
        &["certificate", "--ca-file"],
    );
}

/// The bucket behind a server with TLS, and that server's certificate.
async fn behind_tls() -> (Bucket, String) {
    let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = own.signing_key.serialize_der().try_into().unwrap();
    let config = ServerConfig::builder_with_provider(blixard_tls::provider());
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = config.with_single_cert(vec![own.cert.der().clone()], key).unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("https://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let accepted = acceptor.accept(client);
            tokio::spawn(async move {
                copy_bidirectional(&mut accepted.await?, &mut TcpStream::connect(ADDRESS).await?).await
            });
        }
    });
    (Bucket { endpoint, ..bucket() }, own.cert.pem())
}
