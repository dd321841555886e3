//! The client of an OpenID provider: discovery, and the authorization code flow with PKCE.
//!
//! Every login reads the provider's metadata and keys again, so a rotated key needs no cache to expire. Nothing of
//! the provider's tokens is kept. Non-goals: refresh tokens, encrypted ID tokens, and logout at the provider.

mod claims;
mod id_token;

use futures_util::future::BoxFuture;
use oauth2::basic::BasicErrorResponseType::{InvalidClient, UnauthorizedClient};
use oauth2::basic::{
    BasicErrorResponse, BasicRevocationErrorResponse, BasicTokenIntrospectionResponse, BasicTokenType,
};
use oauth2::{
    AuthType, AuthUrl, AuthorizationCode, ClientId, ClientSecret, CsrfToken, ExtraTokenFields, HttpRequest,
    HttpResponse, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, RequestTokenError, Scope,
    StandardRevocableToken, StandardTokenResponse, TokenResponse as _, TokenUrl,
};
use reqwest::Url;
use reqwest::header::AUTHORIZATION;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::claims::trusted_claim;

/// Maximum size of a response of the provider.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// Why a login has failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The provider cannot be reached, or does not follow the protocol.
    #[error("{0}")]
    Provider(String),
    /// The code or the ID token is not valid.
    #[error("{0}")]
    Refused(String),
}

type Result<T> = std::result::Result<T, Error>;

/// A provider, and this cluster's registration with it.
#[derive(Debug)]
pub struct Provider {
    /// An HTTP client with a timeout, which follows no redirect.
    pub http: reqwest::Client,
    /// The issuer's URL.
    pub issuer: String,
    /// Client ID.
    pub client_id: String,
}

/// The values that tie the two steps of one login together. Each has 43 to 128 random characters.
#[derive(Debug)]
pub struct Attempt {
    /// Where the provider sends the browser.
    pub redirect_uri: String,
    /// Returns with the code.
    pub state: String,
    /// Returns in the ID token.
    pub nonce: String,
    /// The PKCE verifier.
    pub verifier: String,
}

#[derive(Deserialize)]
struct Metadata {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
    /// Only for advice, so no form of it may fail a login.
    #[serde(default)]
    scopes_supported: Value,
}

#[derive(Debug, Serialize, Deserialize)]
struct IdTokenField {
    id_token: String,
}

impl ExtraTokenFields for IdTokenField {}

type Client = oauth2::Client<
    BasicErrorResponse,
    StandardTokenResponse<IdTokenField, BasicTokenType>,
    BasicTokenIntrospectionResponse,
    StandardRevocableToken,
    BasicRevocationErrorResponse,
>;

/// Parses a URL to which a secret may be sent: one with HTTPS, or on this machine.
pub fn secure_url(text: &str) -> Result<Url> {
    let is_local = |host: &str| {
        host == "localhost"
            || host
                .trim_matches(['[', ']'])
                .parse()
                .is_ok_and(|address: std::net::IpAddr| address.is_loopback())
    };
    Url::parse(text)
        .ok()
        .filter(|url| {
            url.scheme() == "https" || url.scheme() == "http" && url.host_str().is_some_and(is_local)
        })
        .ok_or_else(|| Error::Provider(format!("\"{text:.200}\" is not an https:// URL")))
}

impl From<reqwest::Error> for Error {
    fn from(error: reqwest::Error) -> Self {
        let cause = std::iter::successors(std::error::Error::source(&error), |one| one.source()).last();
        Self::Provider(cause.map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}")))
    }
}

async fn fetch(http: reqwest::Client, request: reqwest::Result<reqwest::Request>) -> Result<HttpResponse> {
    let mut response = http.execute(request?).await?;
    let mut whole = HttpResponse::default();
    (*whole.status_mut(), *whole.headers_mut()) = (response.status(), response.headers().clone());
    while let Some(chunk) = response.chunk().await? {
        whole.body_mut().extend_from_slice(&chunk);
        if whole.body().len() > MAX_RESPONSE_BYTES {
            return Err(Error::Provider(format!(
                "the response of {} exceeds 1 MiB",
                response.url()
            )));
        }
    }
    Ok(whole)
}

/// Sends the requests of `oauth2`.
impl<'c> oauth2::AsyncHttpClient<'c> for Provider {
    type Error = Error;
    type Future = BoxFuture<'c, Result<HttpResponse>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(async move {
            let mut response = fetch(self.http.clone(), request.try_into()).await?;
            // Some providers give these fields other types than the standard does, and a login needs neither.
            if let Ok(Value::Object(mut fields)) = serde_json::from_slice(response.body()) {
                fields.retain(|name, _| name != "expires_in" && name != "scope");
                *response.body_mut() = Value::Object(fields).to_string().into_bytes();
            }
            Ok(response)
        })
    }
}

/// Sends a request with the client's secret as it is. The standard wants it escaped in Basic authentication, but
/// providers such as Glewlwyd do not undo that.
struct Unescaped<'a>(&'a Provider, &'a str);

impl<'c> oauth2::AsyncHttpClient<'c> for Unescaped<'_> {
    type Error = Error;
    type Future = BoxFuture<'c, Result<HttpResponse>>;

    fn call(&'c self, mut request: HttpRequest) -> Self::Future {
        let Self(provider, secret) = self;
        Box::pin(async move {
            let raw = provider.http.post(&provider.issuer);
            let raw = raw.basic_auth(&provider.client_id, Some(secret)).build()?;
            if let (Some(header), Some(raw)) = (
                request.headers_mut().get_mut(AUTHORIZATION),
                raw.headers().get(AUTHORIZATION),
            ) {
                header.clone_from(raw);
            }
            provider.call(request).await
        })
    }
}

impl Provider {
    async fn get(&self, url: &str, bearer: Option<&str>) -> Result<Value> {
        let mut request = self
            .http
            .get(secure_url(url)?)
            .header("accept", "application/json");
        if let Some(token) = bearer {
            request = request.bearer_auth(token);
        }
        let response = fetch(self.http.clone(), request.build()).await?;
        let status = response.status();
        serde_json::from_slice(response.body())
            .ok()
            .filter(|_| status.is_success())
            .ok_or_else(|| Error::Provider(format!("{url} returned no JSON document (status {status})")))
    }

    async fn discover(&self) -> Result<Metadata> {
        let issuer = self.issuer.trim_end_matches('/');
        let document = self
            .get(&format!("{issuer}/.well-known/openid-configuration"), None)
            .await?;
        let metadata: Metadata = serde_json::from_value(document)
            .map_err(|error| Error::Provider(format!("its metadata is invalid: {error}")))?;
        if metadata.issuer.trim_end_matches('/') != issuer {
            return Err(Error::Provider(format!(
                "it calls its issuer \"{:.200}\", not {issuer}",
                metadata.issuer
            )));
        }
        Ok(metadata)
    }

    fn client(&self, attempt: &Attempt) -> Result<Client> {
        Ok(Client::new(ClientId::new(self.client_id.clone()))
            .set_redirect_uri(RedirectUrl::from_url(secure_url(&attempt.redirect_uri)?)))
    }

    /// Checks that the provider's metadata and keys can be read. Returns those of `scopes` that are missing from the
    /// provider's list, if it has one.
    pub fn test<'a>(&'a self, scopes: &'a [String]) -> BoxFuture<'a, Result<Vec<String>>> {
        Box::pin(async move {
            let metadata = self.discover().await?;
            self.get(&metadata.jwks_uri, None).await?;
            let listed = metadata.scopes_supported.as_array();
            let is_unlisted = |scope: &&String| listed.is_some_and(|all| all.iter().all(|one| one != *scope));
            Ok(scopes.iter().filter(is_unlisted).cloned().collect())
        })
    }

    /// Returns the URL at which the user logs in.
    pub fn authorization_url<'a>(
        &'a self,
        attempt: &'a Attempt,
        scopes: &'a [String],
    ) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move {
            let endpoint = secure_url(&self.discover().await?.authorization_endpoint)?;
            let challenge = PkceCodeChallenge::from_code_verifier_sha256(&PkceCodeVerifier::new(
                attempt.verifier.clone(),
            ));
            let (url, _) = self
                .client(attempt)?
                .set_auth_uri(AuthUrl::from_url(endpoint))
                .authorize_url(|| CsrfToken::new(attempt.state.clone()))
                .add_scopes(scopes.iter().cloned().map(Scope::new))
                .add_extra_param("nonce", &attempt.nonce)
                .set_pkce_challenge(challenge)
                .url();
            Ok(url.into())
        })
    }

    /// Exchanges a code for the verified claims of its user. Many providers leave claims out of the ID token, so
    /// the user info is added if one of `wanted` is incomplete. The first of them is optional.
    pub fn claims<'a>(
        &'a self,
        attempt: &'a Attempt,
        code: &'a str,
        client_secret: Option<&'a str>,
        wanted: [&'a str; 2],
    ) -> BoxFuture<'a, Result<Value>> {
        Box::pin(async move {
            let metadata = self.discover().await?;
            let mut client = self
                .client(attempt)?
                .set_token_uri(TokenUrl::from_url(secure_url(&metadata.token_endpoint)?));
            if let Some(secret) = client_secret {
                client = client.set_client_secret(ClientSecret::new(secret.to_owned()));
            }
            if metadata
                .token_endpoint_auth_methods_supported
                .is_some_and(|all| !all.iter().any(|one| one == "client_secret_basic"))
            {
                client = client.set_auth_type(AuthType::RequestBody);
            }
            let exchange = || {
                client
                    .exchange_code(AuthorizationCode::new(code.to_owned()))
                    .set_pkce_verifier(PkceCodeVerifier::new(attempt.verifier.clone()))
            };
            let mut result = exchange().request_async(self).await;
            if let (Err(RequestTokenError::ServerResponse(refusal)), Some(secret)) = (&result, client_secret)
                && matches!(refusal.error(), InvalidClient | UnauthorizedClient)
            {
                result = exchange().request_async(&Unescaped(self, secret)).await;
            }
            let tokens = result.map_err(|error| match error {
                RequestTokenError::ServerResponse(refusal) => Error::Refused(format!(
                    "the provider rejected the code: {:.300}",
                    refusal.to_string()
                )),
                RequestTokenError::Request(error) => error,
                RequestTokenError::Parse(..) | RequestTokenError::Other(_) => {
                    Error::Provider("its token response is malformed or has no ID token".to_owned())
                }
            })?;
            let keys = self.get(&metadata.jwks_uri, None).await?;
            let expected = id_token::Expected {
                issuer: &metadata.issuer,
                client_id: &self.client_id,
                nonce: &attempt.nonce,
            };
            let mut claims = id_token::verify(&tokens.extra_fields().id_token, &keys, &expected)
                .map_err(|reason| Error::Refused(format!("the ID token {reason}")))?;
            let [lacks_optional, lacks_required] = wanted.map(|name| claims::is_incomplete(&claims, name));
            let Some(url) = metadata
                .userinfo_endpoint
                .filter(|_| lacks_optional || lacks_required)
            else {
                return Ok(claims);
            };
            match (
                self.get(&url, Some(tokens.access_token().secret())).await,
                claims.as_object_mut(),
            ) {
                (Ok(Value::Object(info)), Some(verified)) if verified.get("sub") == info.get("sub") => {
                    claims::merge(verified, info);
                }
                (Err(error), _) if lacks_required => return Err(error),
                (Ok(_), _) if lacks_required => {
                    return Err(Error::Provider("its user info is not about this user".to_owned()));
                }
                _ => {}
            }
            Ok(claims)
        })
    }
}
