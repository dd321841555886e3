//! A route table that records who may call each operation, so that no route can be added without that decision.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::http::Method;
use axum::response::Response;
use axum::routing::{MethodFilter, on};
use futures_util::future::BoxFuture;
use stor_catalogue::api_token::Role;
use utoipa::__dev::{SchemaReferences, Tags};
use utoipa::openapi::{HttpMethod, OpenApi, RefOr, Schema, path};

use crate::auth::authorize::{Operation, Requirement, TenantAccess};

/// Returns the [`Endpoint`] of a handler that has `#[utoipa::path]`.
macro_rules! endpoint {
    ($module:ident :: $handler:ident) => {
        pastey::paste! {
            $crate::routes::Endpoint::new::<$module::[<__path_ $handler>], _>($module::$handler)
        }
    };
}
pub(crate) use endpoint;

type Schemas = Vec<(String, RefOr<Schema>)>;

/// A handler and its description, without their types.
///
/// axum wraps a handler in several generic layers. For each one the compiler proves again that the handler's
/// future is `Send`, so giving axum the handlers themselves doubles the build time of this crate.
pub(crate) struct Endpoint<S> {
    path: String,
    methods: Vec<HttpMethod>,
    tags: Vec<&'static str>,
    operation: path::Operation,
    add_schemas: fn(&mut Schemas),
    call: Arc<dyn Fn(Request, S) -> BoxFuture<'static, Response> + Send + Sync>,
}

impl<S: 'static> Endpoint<S> {
    pub(crate) fn new<P: utoipa::Path + Tags<'static> + SchemaReferences, T: 'static>(
        handler: impl Handler<T, S, Future = BoxFuture<'static, Response>>,
    ) -> Self {
        Self {
            path: P::path(),
            methods: P::methods(),
            tags: P::tags(),
            operation: P::operation(),
            add_schemas: P::schemas,
            call: Arc::new(move |request, state| handler.clone().call(request, state)),
        }
    }
}

pub(crate) struct Routes<S> {
    router: Router<S>,
    document: Option<OpenApi>,
    /// The operations that need authentication.
    operations: Vec<Operation>,
}

impl<S: Clone + Send + Sync + 'static> Routes<S> {
    /// Only a caller that needs the document passes one. It takes megabytes of small allocations, which the
    /// allocator cannot return to the system.
    pub(crate) fn new(document: Option<OpenApi>) -> Self {
        Self {
            router: Router::new(),
            document,
            operations: Vec::new(),
        }
    }

    /// Adds an operation that requires `min_role` or a higher one.
    pub(crate) fn route(self, endpoint: Endpoint<S>, min_role: Role, tenants: TenantAccess) -> Self {
        self.require(
            endpoint,
            Requirement {
                min_role,
                tenants,
                joins: false,
            },
        )
    }

    /// Like [`Self::route`], and also for the role `join`. The handler limits what that role may change.
    pub(crate) fn route_for_joins(
        self,
        endpoint: Endpoint<S>,
        min_role: Role,
        tenants: TenantAccess,
    ) -> Self {
        self.require(
            endpoint,
            Requirement {
                min_role,
                tenants,
                joins: true,
            },
        )
    }

    fn require(mut self, endpoint: Endpoint<S>, requirement: Requirement) -> Self {
        self.operations
            .extend(endpoint.methods.iter().filter_map(|method| {
                Some(Operation {
                    id: endpoint.operation.operation_id.clone()?,
                    method: served(method)?.0,
                    path: endpoint.path.clone(),
                    requirement,
                })
            }));
        self.public(endpoint)
    }

    /// Adds an operation that needs no authentication.
    pub(crate) fn public(mut self, mut endpoint: Endpoint<S>) -> Self {
        for (_, filter) in endpoint.methods.iter().filter_map(served) {
            let call = Arc::clone(&endpoint.call);
            let handler = move |State(state), request: Request| call(request, state);
            self.router = self.router.route(&endpoint.path, on(filter, handler));
        }
        if let Some(document) = &mut self.document {
            for tag in endpoint.tags {
                let tags = endpoint.operation.tags.get_or_insert_default();
                tags.push(tag.to_owned());
            }
            let paths = &mut document.paths;
            paths.add_path_operation(endpoint.path, endpoint.methods, endpoint.operation);
            let mut schemas = Schemas::new();
            (endpoint.add_schemas)(&mut schemas);
            let components = document.components.get_or_insert_default();
            components.schemas.extend(schemas);
        }
        self
    }

    /// Returns the router, its OpenAPI document, and the operations that need authentication, sorted by path.
    pub(crate) fn into_parts(mut self) -> (Router<S>, OpenApi, Vec<Operation>) {
        self.operations.sort_by(|a, b| a.path.cmp(&b.path));
        (self.router, self.document.unwrap_or_default(), self.operations)
    }
}

/// Returns `None` for a method that the API does not use.
fn served(method: &HttpMethod) -> Option<(Method, MethodFilter)> {
    match method {
        HttpMethod::Get => Some((Method::GET, MethodFilter::GET)),
        HttpMethod::Post => Some((Method::POST, MethodFilter::POST)),
        HttpMethod::Patch => Some((Method::PATCH, MethodFilter::PATCH)),
        HttpMethod::Delete => Some((Method::DELETE, MethodFilter::DELETE)),
        _ => None,
    }
}
