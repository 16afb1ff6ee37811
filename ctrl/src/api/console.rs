//! `/ui`: the files of the web console. They are public and hold no data; the page calls the API with its user's token.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::routing::get;
use reqwest::Url;

use crate::process::plane::ControlPlane;

/// Allows only this server's files and API. Trusted Types makes the browser refuse to parse any string as markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'; connect-src 'self'";
const PAGE: &str = include_str!("console/index.html");
const SCRIPT: &str = "text/javascript; charset=utf-8";
/// Path, media type and content.
const FILES: [(&str, &str, &str); 11] = [
    ("/ui", "text/html; charset=utf-8", PAGE),
    ("/ui/", "text/html; charset=utf-8", PAGE),
    ("/ui/console.css", "text/css; charset=utf-8", include_str!("console/console.css")),
    ("/ui/icon.svg", "image/svg+xml", include_str!("console/icon.svg")),
    ("/ui/console.js", SCRIPT, include_str!("console/console.js")),
    ("/ui/api.js", SCRIPT, include_str!("console/api.js")),
    ("/ui/charts.js", SCRIPT, include_str!("console/charts.js")),
    ("/ui/cluster.js", SCRIPT, include_str!("console/cluster.js")),
    ("/ui/elements.js", SCRIPT, include_str!("console/elements.js")),
    ("/ui/records.js", SCRIPT, include_str!("console/records.js")),
    ("/ui/streams.js", SCRIPT, include_str!("console/streams.js")),
];

/// The page may also call `gateway`, for records.
pub(crate) fn router(gateway: Option<&Url>) -> Router<Arc<ControlPlane>> {
    let policy =
        format!("{POLICY} {}", gateway.map(|url| url.origin().ascii_serialization()).unwrap_or_default());
    let settings = serde_json::json!({"gateway_url": gateway.map(|url| url.as_str().trim_end_matches('/'))});
    let files = FILES.into_iter().map(|(path, media_type, content)| (path, media_type, Bytes::from(content)));
    let files = files.chain([("/ui/settings.json", "application/json", settings.to_string().into())]);
    files.fold(Router::new(), |router, (path, media_type, content)| {
        let headers = [
            (CONTENT_TYPE, media_type),
            (CONTENT_SECURITY_POLICY, policy.trim_end()),
            (X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (REFERRER_POLICY, "no-referrer"),
            // An upgrade replaces the files under the same paths.
            (CACHE_CONTROL, "no-cache"),
        ];
        let headers = headers.map(|(name, value)| (name, value.to_owned()));
        router.route(path, get(async move || (headers, content)))
    })
}
