//! Swagger UI, the page that shows the OpenAPI document and can send requests.
//!
//! Its two large files come from the zip archive of a Swagger UI release. Browsers receive them
//! compressed, as they are in the archive, so the program needs no code to decompress them.

use axum::Router;
use axum::http::header;
use axum::response::{Html, Redirect};
use axum::routing::get;
use utoipa_swagger_ui_vendored::SWAGGER_UI_VENDORED as ARCHIVE;

const JAVASCRIPT: &str = "text/javascript; charset=utf-8";

pub(crate) fn router() -> Router {
    let page = Html(include_str!("api_explorer/index.html"));
    let start = ([(header::CONTENT_TYPE, JAVASCRIPT)], include_str!("api_explorer/start.js"));
    Router::new()
        .route("/swagger-ui", get(|| async { Redirect::permanent("/swagger-ui/") }))
        .route("/swagger-ui/", get(move || async move { page }))
        .route("/swagger-ui/start.js", get(move || async move { start }))
        .merge(from_archive("swagger-ui-bundle.js", JAVASCRIPT))
        .merge(from_archive("swagger-ui.css", "text/css; charset=utf-8"))
}

fn from_archive(name: &str, content_type: &'static str) -> Router {
    let Some(content) = extract(ARCHIVE, &format!("/dist/{name}")) else { return Router::new() };
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_ENCODING, "gzip"),
        (header::CACHE_CONTROL, "max-age=86400"),
    ];
    let reply = get(move || async move { (headers, content) });
    Router::new().route(&format!("/swagger-ui/{name}"), reply)
}

/// Returns the file whose path ends with `suffix` from a zip archive, in gzip format. Both formats
/// contain a deflate stream and its CRC-32: only the header and the trailer differ.
fn extract(archive: &[u8], suffix: &str) -> Option<bytes::Bytes> {
    // The magic number, the method (deflate), no flags, no time, and an unknown operating system.
    const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
    // The sizes of the fixed parts of two zip records.
    const DIRECTORY_ENTRY_SIZE: usize = 46;
    const LOCAL_HEADER_SIZE: usize = 30;
    let u16_at =
        |offset: usize| Some(u16::from_le_bytes(*archive.get(offset..)?.first_chunk()?) as usize);
    let u32_at =
        |offset: usize| Some(u32::from_le_bytes(*archive.get(offset..)?.first_chunk()?) as usize);

    // Walk the archive's central directory. The offsets are those of the zip specification.
    let end_of_directory = archive.windows(4).rposition(|bytes| bytes == b"PK\x05\x06")?;
    let mut entry = u32_at(end_of_directory + 16)?;
    while archive.get(entry..)?.starts_with(b"PK\x01\x02") {
        let name_length = u16_at(entry + 28)?;
        let name_start = entry + DIRECTORY_ENTRY_SIZE;
        if archive.get(name_start..name_start + name_length)?.ends_with(suffix.as_bytes()) {
            let crc = archive.get(entry + 16..entry + 20)?;
            let deflated_size = u32_at(entry + 20)?;
            let original_size = archive.get(entry + 24..entry + 28)?;
            let local_header = u32_at(entry + 42)?;
            let name_and_extra_length = u16_at(local_header + 26)? + u16_at(local_header + 28)?;
            let data_start = local_header + LOCAL_HEADER_SIZE + name_and_extra_length;
            let deflated = archive.get(data_start..data_start + deflated_size)?;
            return Some([&GZIP_HEADER, deflated, crc, original_size].concat().into());
        }
        let extra_and_comment_length = u16_at(entry + 30)? + u16_at(entry + 32)?;
        entry = name_start + name_length + extra_and_comment_length;
    }
    None
}
