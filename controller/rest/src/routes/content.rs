//! What the types of a handler's arguments and responses add to the description of its operation.

use std::marker::PhantomData;

use axum::Extension;
use axum::body::Bytes;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use serde_json::{Map, Value, json};
use stor_api::objects;
use utoipa::{IntoParams, PartialSchema, ToSchema};

use crate::extract::{
    Body, Change, IfMatch, List, ListParams, Mutation, MutationOptions, Named, Params, PathParams, Plain,
};

pub(crate) const JSON: &str = "application/json";

/// An operation of the document, while it is written.
#[derive(Debug)]
pub(crate) struct Description<'a> {
    pub(crate) parameters: Vec<Value>,
    pub(crate) body: Option<Value>,
    pub(crate) responses: Map<String, Value>,
    /// The components of the whole document.
    pub(crate) schemas: &'a mut Map<String, Value>,
}

impl Description<'_> {
    /// Adds a response. Without a `text`, the name of its status describes it.
    pub(crate) fn respond(&mut self, status: u16, text: &str) {
        let reason = StatusCode::from_u16(status)
            .ok()
            .and_then(|status| status.canonical_reason());
        let text = if text.is_empty() { reason } else { Some(text) };
        self.responses
            .insert(status.to_string(), json!({ "description": text }));
    }

    /// Gives a response its body.
    pub(crate) fn respond_with<T: Content>(&mut self, status: u16) {
        let content = T::content(self);
        if let Some(Value::Object(response)) = self.responses.get_mut(&status.to_string()) {
            response.insert("content".to_owned(), content);
        }
    }

    /// Adds a type to the components, with those that it uses, and returns the reference to it.
    pub(crate) fn schema<T: ToSchema>(&mut self) -> Value {
        let name = T::name();
        if !self.schemas.contains_key(&*name) {
            let mut all = vec![(name.to_string(), T::schema())];
            T::schemas(&mut all);
            self.schemas
                .extend(all.into_iter().map(|(name, schema)| (name, json!(schema))));
        }
        reference(&name)
    }
}

fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

pub(crate) fn content(media_type: &str, schema: &Value) -> Value {
    json!({ media_type: { "schema": schema } })
}

/// The body of a request or a response.
pub(crate) trait Content {
    fn content(description: &mut Description<'_>) -> Value;
}

impl<T: ToSchema> Content for T {
    fn content(description: &mut Description<'_>) -> Value {
        content(JSON, &description.schema::<T>())
    }
}

/// A page of `T`. The name of its schema includes that of `T`.
pub(crate) struct Page<T>(PhantomData<T>);

impl<T: ToSchema> Content for Page<T>
where
    objects::Page<T>: PartialSchema,
{
    fn content(description: &mut Description<'_>) -> Value {
        description.schema::<T>();
        let name = format!("Page_{}", T::name());
        let mut page = json!(objects::Page::<T>::schema());
        // A reference would rename the classes of generated clients.
        if let Some(item) = page.pointer_mut("/properties/items/items") {
            *item = json!(T::schema());
        }
        description.schemas.insert(name.clone(), page);
        content(JSON, &reference(&name))
    }
}

/// A binary body whose schema has a name.
pub(crate) struct Octets<T>(PhantomData<T>);

impl<T: ToSchema> Content for Octets<T> {
    fn content(description: &mut Description<'_>) -> Value {
        content("application/octet-stream", &description.schema::<T>())
    }
}

macro_rules! media {
    ($($name:ident = $media_type:literal, $schema:tt;)*) => {$(
        pub(crate) enum $name {}

        impl Content for $name {
            fn content(_: &mut Description<'_>) -> Value {
                content($media_type, &json!($schema))
            }
        }
    )*};
}

media! {
    AnyObject = "application/json", { "type": "object" };
    Binary = "application/octet-stream", { "type": "string", "format": "binary", "description": "Binary data." };
    Pem = "application/x-pem-file", { "type": "string" };
    Text = "text/plain", { "type": "string" };
}

/// An argument of a handler. The parameters in the path follow from the route.
pub(crate) trait Input {
    fn describe(_: &mut Description<'_>) {}
}

impl<T> Input for Extension<T> {}
impl<T> Input for State<T> {}
impl<T> Input for PathParams<T> {}
impl<T> Input for Named<T> {}
impl Input for Plain {}
impl Input for IfMatch {}
impl Input for HeaderMap {}
impl Input for Uri {}
impl Input for Request {}

impl<T: IntoParams> Input for Params<T> {
    fn describe(description: &mut Description<'_>) {
        description
            .parameters
            .extend(T::into_params(|| None).iter().map(|one| json!(one)));
    }
}

impl Input for List {
    fn describe(description: &mut Description<'_>) {
        Params::<ListParams>::describe(description);
    }
}

impl Input for Mutation {
    fn describe(description: &mut Description<'_>) {
        Params::<MutationOptions>::describe(description);
    }
}

impl<T> Input for Change<T> {
    fn describe(description: &mut Description<'_>) {
        Mutation::describe(description);
    }
}

impl<T: Content> Input for Body<T> {
    fn describe(description: &mut Description<'_>) {
        description.body = Some(T::content(description));
    }
}

impl Input for Bytes {
    fn describe(description: &mut Description<'_>) {
        Body::<Binary>::describe(description);
    }
}

/// All arguments of a handler, as axum lists them: after a marker.
pub(crate) trait Inputs {
    fn describe(description: &mut Description<'_>);
}

macro_rules! inputs {
    ($([$($input:ident)*])*) => {$(
        impl<M, $($input: Input),*> Inputs for (M, $($input),*) {
            fn describe(_description: &mut Description<'_>) {
                $($input::describe(_description);)*
            }
        }
    )*};
}

inputs!([] [A] [A B] [A B C] [A B C D]);
