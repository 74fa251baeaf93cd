//! Serves the application's own files, which are compiled into the program.

use axum::extract::Path;
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{Html, IntoResponse, Redirect, Response};

use super::error::{Error, Result};
use crate::secret;

/// Trusted Types make the browser refuse every conversion of a string to markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; media-src 'self'; \
    connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

macro_rules! assets {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("assets/", $name)))),*] };
}

const ASSETS: &[(&str, &str)] = assets! {
    "account.js" "actions.js" "api.js" "app.js" "dialogs.js" "dom.js" "files.js" "format.js" "grid.js" "icons.js"
    "links.js" "preview.js" "route.js" "snapshots.js" "transfer.js" "trash.js" "uploads.js" "picker.js"
    "progress.js" "thumbnails.js" "downloads.js"
    "base.css" "layout.css" "overlays.css" "icon.svg"
};

pub(super) async fn page(headers: HeaderMap) -> Response {
    respond(&headers, "text/html; charset=utf-8", include_str!("assets/index.html"))
}

/// Redirects a link with a trailing slash to its page.
pub(super) async fn without_slash(uri: Uri) -> Redirect {
    Redirect::temporary(uri.path().trim_end_matches('/'))
}

pub(super) fn error_page(message: &str) -> impl IntoResponse + use<> {
    let page = include_str!("assets/error.html").replace("{message}", &quick_xml::escape::escape(message));
    ([(CONTENT_SECURITY_POLICY, POLICY)], Html(page))
}

pub(super) async fn asset(Path(name): Path<String>, headers: HeaderMap) -> Result<Response> {
    let found = ASSETS.iter().find(|(known, _)| *known == name);
    let (_, text) = found.ok_or_else(|| Error::not_found("there is no such page"))?;
    let kind = match name.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        _ => "image/svg+xml",
    };
    Ok(respond(&headers, kind, text))
}

fn respond(request: &HeaderMap, kind: &str, text: &'static str) -> Response {
    let tag = format!("\"{}\"", secret::digest(text));
    let headers =
        [(CONTENT_TYPE, kind), (CONTENT_SECURITY_POLICY, POLICY), (CACHE_CONTROL, "no-cache"), (ETAG, &tag)];
    if request.get(IF_NONE_MATCH).is_some_and(|known| *known == tag) {
        return (StatusCode::NOT_MODIFIED, headers).into_response();
    }
    (headers, text).into_response()
}
