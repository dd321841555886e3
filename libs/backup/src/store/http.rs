//! The HTTP client for S3, which the controller also uses for other external services.

use std::time::Duration;

use object_store::client::{HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService};
use object_store::{ClientConfigKey, ClientOptions};
use reqwest::StatusCode;
use reqwest::header::{CONTENT_RANGE, RANGE};

use super::Patience;

/// Stands for the status 501 (Not Implemented), because `object_store` repeats a request after every status from 500.
pub(super) const FINAL_NOT_IMPLEMENTED: u16 = 499;

fn builder() -> reqwest::ClientBuilder {
    // reqwest panics without a default provider. An error means that one is installed already.
    #[expect(deprecated, reason = "all crates use the ring provider")]
    drop(rustls::crypto::ring::default_provider().install_default());
    reqwest::Client::builder()
        .http1_only()
        .redirect(reqwest::redirect::Policy::none())
        .user_agent(concat!("stor/", env!("CARGO_PKG_VERSION")))
        .no_proxy()
}

/// A client that follows no redirect and uses no proxy. It trusts `ca_pem`, or else the system's roots.
pub fn http_client(ca_pem: Option<&str>, timeout: Duration) -> Result<reqwest::Client, String> {
    let new = || builder().timeout(timeout);
    match ca_pem {
        Some(pem) => new()
            .tls_backend_preconfigured(
                super::tls::trusting(pem).ok_or("the CA file has no valid PEM certificate")?,
            )
            .build(),
        // Plain HTTP must work on a machine without certificates.
        None => new().build().or_else(|_| new().tls_certs_only([]).build()),
    }
    .map_err(|error| error.to_string())
}

#[derive(Debug)]
pub(super) struct Connector {
    pub(super) patience: Patience,
    /// Plain HTTP must work on a machine without certificates.
    pub(super) is_http: bool,
    /// `None` selects the system's roots.
    pub(super) tls: Option<rustls::ClientConfig>,
    pub(super) proxy: Option<String>,
    /// Only requests to this origin use the proxy, which must never see those for instance credentials.
    pub(super) service: reqwest::Url,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let (connect, request) = match self.patience {
            Patience::Interactive => (3, 6),
            Patience::Background => (10, 200),
        };
        let allow_http = options.get_config_value(&ClientConfigKey::AllowHttp);
        let mut builder = builder()
            .https_only(allow_http.as_deref() != Some("true"))
            .connect_timeout(Duration::from_secs(connect))
            .timeout(Duration::from_secs(request));
        if let Some(proxy) = self.proxy.clone() {
            let service = self.service.origin();
            builder = builder.proxy(reqwest::Proxy::custom(move |url| {
                (url.origin() == service).then(|| proxy.clone())
            }));
        }
        if let Some(tls) = &self.tls {
            builder = builder.tls_backend_preconfigured(tls.clone());
        } else if self.is_http {
            builder = builder.tls_certs_only([]);
        }
        let client = builder.build().map_err(|error| object_store::Error::Generic {
            store: "S3",
            source: error.into(),
        })?;
        Ok(HttpClient::new(Service(client)))
    }
}

#[derive(Debug)]
struct Service(reqwest::Client);

#[async_trait::async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let wants_range = request.headers().contains_key(RANGE);
        let mut response = self.0.call(request).await?;
        // `rclone serve s3` sends a range with status 200. The caller still compares it with the requested one.
        if wants_range
            && response.status() == StatusCode::OK
            && response.headers().contains_key(CONTENT_RANGE)
        {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        if response.status() == StatusCode::NOT_IMPLEMENTED {
            *response.status_mut() = StatusCode::from_u16(FINAL_NOT_IMPLEMENTED).unwrap_or(response.status());
        }
        Ok(response)
    }
}
