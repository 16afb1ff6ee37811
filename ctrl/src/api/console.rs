//! `/ui`: the files of the web console. They are public and hold no data; the page calls the API with its user's token.

use std::sync::Arc;

use axum::Router;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::routing::get;

use crate::plane::Plane;

/// Allows only this server's files and API. Trusted Types makes the browser refuse to parse any string as markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";
const PAGE: &str = include_str!("console/index.html");
/// Path, media type and content.
const FILES: [(&str, &str, &str); 5] = [
    ("/ui", "text/html; charset=utf-8", PAGE),
    ("/ui/", "text/html; charset=utf-8", PAGE),
    ("/ui/console.css", "text/css; charset=utf-8", include_str!("console/console.css")),
    ("/ui/console.js", "text/javascript; charset=utf-8", include_str!("console/console.js")),
    ("/ui/icon.svg", "image/svg+xml", include_str!("console/icon.svg")),
];

pub fn router() -> Router<Arc<Plane>> {
    FILES.into_iter().fold(Router::new(), |router, (path, media_type, content)| {
        let headers = [
            (CONTENT_TYPE, media_type),
            (CONTENT_SECURITY_POLICY, POLICY),
            (X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (REFERRER_POLICY, "no-referrer"),
            // An upgrade replaces the files under the same paths.
            (CACHE_CONTROL, "no-cache"),
        ];
        router.route(path, get(async move || (headers, content)))
    })
}
