//! Connects `object_store` to an S3 server through our HTTP client.

use std::time::Duration;
use std::{fmt, io};

use blixard_http_client::{Client, Url};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::Method;
use hyper::header::CONTENT_LENGTH;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientOptions, RetryConfig};
use tokio::time::timeout;

use crate::cause::UNUSABLE;

/// Largest response. It is twice the largest pack that restic writes.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Slowest upload that does not count as stalled, in bytes per second.
const UPLOAD_RATE_MIN: u64 = 32 << 10;

/// A bucket of an S3 server. It has no `Debug`, because it contains a secret.
#[derive(Clone)]
pub struct Bucket {
    /// The server, such as `https://s3.eu-west-1.amazonaws.com`.
    pub endpoint: String,
    /// Name of the bucket.
    pub name: String,
    /// The region, for signatures.
    pub region: String,
    /// The id of the access key.
    pub access_key: String,
    /// Its secret.
    pub secret_key: String,
}

/// How long to wait for a server.
#[derive(Debug, Clone, Copy)]
pub struct Patience {
    /// Longest wait for the next part of a response.
    pub silence: Duration,
    /// How long a failed request is repeated.
    pub retries: Duration,
}

impl Bucket {
    pub(crate) fn connect(&self, client: Client, patience: Patience) -> object_store::Result<AmazonS3> {
        let retries = RetryConfig {
            max_retries: usize::MAX,
            retry_timeout: patience.retries,
            ..RetryConfig::default()
        };
        AmazonS3Builder::new()
            .with_endpoint(&self.endpoint)
            .with_bucket_name(&self.name)
            .with_region(&self.region)
            // Without a key, `object_store` would ask the metadata service of a cloud for the host's.
            .with_access_key_id(&self.access_key)
            .with_secret_access_key(&self.secret_key)
            // Some servers, such as Google's, cannot delete several objects with one request.
            .with_disable_bulk_delete(true)
            .with_retry(retries)
            .with_http_connector(Transport { client, silence: patience.silence })
            .build()
    }
}

#[derive(Clone)]
struct Transport {
    client: Client,
    silence: Duration,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport").finish_non_exhaustive()
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    /// Receives the whole response, so that `object_store` also repeats a request whose response breaks off.
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (mut head, body) = request.into_parts();
        let url = Url::parse(&head.uri.to_string()).ok_or_else(|| permanent("its address is not valid"))?;
        let body = body.collect().await?.to_bytes();
        // Some servers refuse an empty request for a copy without it.
        if head.method == Method::PUT {
            head.headers.insert(CONTENT_LENGTH, body.len().into());
        }
        let time = self.silence + Duration::from_secs(body.len() as u64 / UPLOAD_RATE_MIN);
        let sent = timeout(time, self.client.send(&url, hyper::Request::from_parts(head, body)));
        let response = sent.await.map_err(|_| late(time))?.map_err(temporary)?;
        let (head, body) = response.into_parts();
        if head.status.is_redirection() {
            let region = head.headers.get("x-amz-bucket-region").and_then(|value| value.to_str().ok());
            return Err(permanent(&match region {
                Some(region) => format!("the bucket is in another region; use --region {region}"),
                None => "it redirects requests, so the bucket has another endpoint or region".into(),
            }));
        }
        Ok(HttpResponse::from_parts(head, self.receive(body).await?.into()))
    }
}

impl Transport {
    async fn receive(&self, mut body: blixard_http_client::Body) -> Result<Bytes, HttpError> {
        let mut received = BytesMut::new();
        while let Some(frame) = timeout(self.silence, body.frame()).await.map_err(|_| late(self.silence))? {
            received.extend_from_slice(&frame.map_err(temporary)?.into_data().unwrap_or_default());
            if received.len() > RESPONSE_BYTES_MAX {
                return Err(permanent("its response is too large"));
            }
        }
        Ok(received.freeze())
    }
}

/// Names of objects are digests of their content, so each request can be repeated.
fn temporary(error: impl std::error::Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::Request, error)
}

fn late(time: Duration) -> HttpError {
    temporary(io::Error::other(format!("the server did not answer within {} seconds", time.as_secs())))
}

fn permanent(text: &str) -> HttpError {
    HttpError::new(HttpErrorKind::InvalidRequest, io::Error::other(format!("{UNUSABLE}: {text}")))
}
