//! The table of routes. Each row says who may call its operation, so that no route is added without that decision.

pub(crate) mod content;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::http::Method;
use axum::response::Response;
use axum::routing::{MethodFilter, on};
use futures_util::future::BoxFuture;
use stor_catalogue::api_token::Role;

use crate::auth::authorize::{Operation, Requirement};
use content::{Description, Inputs};

/// Defines a function that returns an [`Endpoint`] for each row. The rows are grouped by their OpenAPI tag:
///
/// ```text
/// /// The summary.
/// id: METHOD "path" [minimum role, other roles] module::handler -> status Body = "description" | status;
/// ```
///
/// A relative path is below `/api/v1/`. Without roles, anybody may call the operation. The parameters and the request
/// body follow from the handler's arguments. A handler that parses them itself is followed by their extractors.
macro_rules! routes {
    ($function:ident() -> $state:ty; $($tag:literal { $(
        $(#[doc = $doc:literal])*
        $id:ident: $method:ident $path:literal [$($role:ident),*] $module:ident::$handler:ident $(($($input:ty),*))?
            -> $($status:literal $($body:ty)? $(= $text:literal)?)|+;
    )* })*) => {
        pub(crate) fn $function() -> Vec<$crate::routes::Endpoint<$state>> {
            use stor_api::objects::*;
            #[allow(unused_imports, reason = "not every table has a list")]
            use $crate::routes::content::Page;
            vec![$($($crate::routes::Endpoint::new($module::$handler, $crate::routes::Row {
                id: stringify!($id),
                method: axum::http::Method::$method,
                path: $path,
                roles: &[$(stor_catalogue::api_token::Role::$role),*],
                tag: $tag,
                doc: &[$($doc),*],
                describe: |description| {
                    $($(<$input as $crate::routes::content::Input>::describe(description);)*)?
                    $(description.respond($status, concat!($($text)?));
                    $(description.respond_with::<$body>($status);)?)+
                },
            }),)*)*]
        }
    };
}
pub(crate) use routes;

/// A row of [`routes`].
pub(crate) struct Row {
    pub(crate) id: &'static str,
    pub(crate) method: Method,
    pub(crate) path: &'static str,
    pub(crate) roles: &'static [Role],
    pub(crate) tag: &'static str,
    /// The lines of the comment.
    pub(crate) doc: &'static [&'static str],
    /// Adds the responses.
    pub(crate) describe: fn(&mut Description<'_>),
}

/// A row and its handler, without the handler's type.
///
/// axum wraps a handler in several generic layers. For each one the compiler proves again that the handler's
/// future is `Send`, so giving axum the handlers themselves doubles the build time of this crate.
pub(crate) struct Endpoint<S> {
    pub(crate) row: Row,
    pub(crate) describe_inputs: fn(&mut Description<'_>),
    call: Arc<dyn Fn(Request, S) -> BoxFuture<'static, Response> + Send + Sync>,
}

impl<S: 'static> Endpoint<S> {
    pub(crate) fn new<T: Inputs + 'static>(
        handler: impl Handler<T, S, Future = BoxFuture<'static, Response>>,
        row: Row,
    ) -> Self {
        Self {
            row,
            describe_inputs: T::describe,
            call: Arc::new(move |request, state| handler.clone().call(request, state)),
        }
    }

    /// The route pattern.
    pub(crate) fn path(&self) -> String {
        let prefix = if self.row.path.starts_with('/') {
            ""
        } else {
            "/api/v1/"
        };
        format!("{prefix}{}", self.row.path)
    }

    /// Returns `None` for an operation that needs no authentication.
    pub(crate) fn operation(&self) -> Option<Operation> {
        let (&min_role, others) = self.row.roles.split_first()?;
        Some(Operation {
            id: self.row.id,
            method: self.row.method.clone(),
            path: self.path(),
            requirement: Requirement { min_role, others },
        })
    }
}

/// Builds the router of some endpoints.
pub(crate) fn router<S: Clone + Send + Sync + 'static>(endpoints: Vec<Endpoint<S>>) -> Router<S> {
    let mut router = Router::new();
    for endpoint in endpoints {
        let (path, call) = (endpoint.path(), endpoint.call);
        if let Ok(method) = MethodFilter::try_from(endpoint.row.method) {
            let handler = move |State(state), request: Request| call(request, state);
            router = router.route(&path, on(method, handler));
        }
    }
    router
}
