//! A route table that records who may call each operation, so that no route can be added without that decision.

use axum::Router;
use axum::http::Method;
use stor_catalogue::api_token::Role;
use utoipa::openapi::OpenApi;
use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouter};

use crate::auth::authorize::{Operation, Requirement, TenantAccess};

pub(crate) struct Routes<S> {
    router: OpenApiRouter<S>,
    is_documented: bool,
    /// The operations that need authentication.
    operations: Vec<Operation>,
}

impl<S: Clone + Send + Sync + 'static> Routes<S> {
    /// Only a caller that needs the document passes one. It takes megabytes of small allocations, which the
    /// allocator cannot return to the system.
    pub(crate) fn new(document: Option<OpenApi>) -> Self {
        Self {
            is_documented: document.is_some(),
            router: OpenApiRouter::with_openapi(document.unwrap_or_default()),
            operations: Vec::new(),
        }
    }

    /// Adds an operation that requires `min_role` or a higher one.
    pub(crate) fn route(
        mut self,
        handler: UtoipaMethodRouter<S>,
        min_role: Role,
        tenants: TenantAccess,
    ) -> Self {
        for (path, item) in &handler.1.paths {
            let methods = [
                (Method::GET, &item.get),
                (Method::POST, &item.post),
                (Method::PATCH, &item.patch),
                (Method::DELETE, &item.delete),
            ];
            self.operations
                .extend(methods.into_iter().filter_map(|(method, operation)| {
                    Some(Operation {
                        id: operation.as_ref()?.operation_id.clone()?,
                        method,
                        path: path.clone(),
                        requirement: Requirement { min_role, tenants },
                    })
                }));
        }
        self.public(handler)
    }

    /// Adds an operation that needs no authentication.
    pub(crate) fn public(mut self, handler: UtoipaMethodRouter<S>) -> Self {
        self.router = self.router.routes(handler);
        if !self.is_documented {
            *self.router.get_openapi_mut() = OpenApi::default();
        }
        self
    }

    /// Returns the router, its OpenAPI document, and the operations that need authentication, sorted by path.
    pub(crate) fn into_parts(mut self) -> (Router<S>, OpenApi, Vec<Operation>) {
        self.operations.sort_by(|a, b| a.path.cmp(&b.path));
        let (router, document) = self.router.split_for_parts();
        (router, document, self.operations)
    }
}
