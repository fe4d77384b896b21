//! Connects `object_store` to an S3 server through our HTTP client.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use blixard_http_client::{Client, Pool, Url};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::header::{CONTENT_LENGTH, HeaderValue};
use hyper::{Method, Request, StatusCode};
use md5::{Digest, Md5};
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsAuthorizer, AwsCredential};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientOptions, RetryConfig};
use tokio::time::timeout;

use crate::cause::UNUSABLE;
use crate::uploads::UPLOADS_MAX;

/// Largest response. It is twice the largest pack that restic writes.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Slowest upload that does not count as stalled, in bytes per second. Several share the link.
const UPLOAD_RATE_MIN: usize = (32 << 10) / UPLOADS_MAX;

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
        let (key_id, secret_key) = (self.access_key.clone(), self.secret_key.clone());
        let transport = Transport {
            pool: Pool::new(client),
            silence: patience.silence,
            credential: Arc::new(AwsCredential { key_id, secret_key, token: None }),
            region: self.region.clone(),
        };
        AmazonS3Builder::new()
            .with_endpoint(&self.endpoint)
            .with_bucket_name(&self.name)
            .with_region(&self.region)
            // Without a key, `object_store` would ask the metadata service of a cloud for the host's.
            .with_access_key_id(&self.access_key)
            .with_secret_access_key(&self.secret_key)
            // The transport signs, because it adds a header.
            .with_skip_signature(true)
            // Some servers, such as Google's, cannot delete several objects with one request.
            .with_disable_bulk_delete(true)
            .with_retry(retries)
            .with_http_connector(transport)
            .build()
    }
}

#[derive(Clone)]
struct Transport {
    pool: Pool,
    silence: Duration,
    credential: Arc<AwsCredential>,
    region: String,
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
        let url =
            Url::parse(&request.uri().to_string()).ok_or_else(|| permanent("its address is not valid"))?;
        let request = self.signed(request).await?;
        let time = self.silence + Duration::from_secs((request.body().len() / UPLOAD_RATE_MIN) as u64);
        let sent = timeout(time, self.pool.send(&url, request));
        let response = sent.await.map_err(|_| late(time))?.map_err(temporary)?;
        let (head, body) = response.into_parts();
        if head.status.is_redirection() {
            let region = head.headers.get("x-amz-bucket-region").and_then(|value| value.to_str().ok());
            return Err(permanent(&match region {
                Some(region) => format!("the bucket is in another region; use --region {region}"),
                None => "it redirects requests, so the bucket has another endpoint or region".into(),
            }));
        }
        if head.status == StatusCode::PAYLOAD_TOO_LARGE {
            return Err(permanent("it refuses large files; let it and its proxies accept uploads of 32 MiB"));
        }
        Ok(HttpResponse::from_parts(head, self.receive(body).await?.into()))
    }
}

impl Transport {
    async fn signed(&self, request: HttpRequest) -> Result<Request<Bytes>, HttpError> {
        let (mut head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        if head.method == Method::PUT {
            head.headers.insert(CONTENT_LENGTH, body.len().into());
            // A bucket with Object Lock needs a checksum. `object_store` has only newer ones, which some
            // servers refuse.
            let checksum = HeaderValue::try_from(BASE64_STANDARD.encode(Md5::digest(&body)));
            head.headers.insert("content-md5", checksum.map_err(temporary)?);
        }
        let mut request = HttpRequest::from_parts(head, body.clone().into());
        AwsAuthorizer::new(&self.credential, "s3", &self.region)
            .try_authorize(&mut request, None)
            .map_err(|_| permanent("a request cannot be signed; check the access key and the region"))?;
        Ok(request.map(|_| body))
    }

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
