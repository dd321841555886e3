//! The style sheet, the script and the icon, which are compiled into the binary.

use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};

pub(crate) async fn serve(Path(name): Path<String>, headers: HeaderMap) -> Response {
    let (content_type, content) = match name.as_str() {
        "console.css" => ("text/css; charset=utf-8", include_str!("../assets/console.css")),
        "console.js" => (
            "text/javascript; charset=utf-8",
            include_str!("../assets/console.js"),
        ),
        "icon.svg" => ("image/svg+xml", include_str!("../assets/icon.svg")),
        _ => return StatusCode::NOT_FOUND.into_response(),
    };
    // The browser revalidates each time, so an upgrade never shows new pages with an old style sheet.
    let tag = format!("\"{}\"", blake3::hash(content.as_bytes()));
    let caching = [(header::ETAG, tag.as_str()), (header::CACHE_CONTROL, "no-cache")];
    if headers
        .get(header::IF_NONE_MATCH)
        .is_some_and(|cached| *cached == tag)
    {
        return (StatusCode::NOT_MODIFIED, caching).into_response();
    }
    (caching, [(header::CONTENT_TYPE, content_type)], content).into_response()
}
