//! Calls that include the source networks of API tokens.

use reqwest::Method;

use super::backup::dry_run;
use super::mutation::body;
use super::{Client, Error, Filter};
use crate::objects::{NewToken, Plan, TokenDetails, TokenRequest};

const TOKENS: &str = "/api/v1/tokens";

impl Client {
    /// Like [`Client::tokens`], with the source networks of each token.
    pub async fn tokens_with_details(&self) -> Result<Vec<TokenDetails>, Error> {
        self.list(TOKENS, &Filter::default()).await
    }

    /// Like [`Client::create_token`], with source networks.
    pub async fn create_token_with(&self, request: &TokenRequest) -> Result<NewToken, Error> {
        // The nonce makes a retry return the same token, in case the first response is lost.
        let mut request = request.clone();
        if request.nonce.is_none() {
            request.nonce = stor_pki::nonce().ok();
        }
        self.exchange(Method::POST, TOKENS, body(&request)).await
    }

    /// Dry run of [`Client::create_token_with`].
    pub async fn plan_token(&self, request: &TokenRequest) -> Result<Plan, Error> {
        self.exchange(Method::POST, &dry_run(TOKENS), body(request)).await
    }
}
