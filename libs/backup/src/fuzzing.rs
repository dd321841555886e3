//! Entry points for `stor-fuzz` into the private decoders. Each panics if a decoder violates an invariant.

use crate::format::blob::{Decoder, Encoder};
use crate::format::header::Header;
use crate::format::keys::Keys;
use crate::format::manifest::Manifest;
use crate::format::names::{ManifestName, PackId};
use crate::format::page::Page;
use crate::format::{PAGE_SPAN, records};
use crate::record::Record;
use crate::settings::Settings;

/// Decodes the input as each kind of object and name in a repository.
pub fn objects(input: &[u8]) {
    // The checksum is appended so that the input reaches the fields.
    if let Some(manifest) = Manifest::decode(&[input, blake3::hash(input).as_bytes()].concat()) {
        assert!(manifest.cursor <= manifest.size && manifest.base_end <= manifest.size);
        assert_eq!(Manifest::decode(&manifest.encode()), Some(manifest));
    }
    if let Some(page) = Page::decode(PAGE_SPAN, input) {
        assert!(page.0.keys().all(|offset| offset / PAGE_SPAN == 1));
        assert_eq!(Page::decode(PAGE_SPAN, &page.encode()), Some(page));
    }
    drop(Header::decode(input));
    if let Ok(Record { description, .. }) = serde_json::from_slice(input)
        && records::decode(&Keys::Plain, &description.backup, input.to_vec()).is_ok()
    {
        let key = records::relative_key(&description.backup);
        assert_eq!(records::parse_key(&key), Some(description.backup));
    }
    for keys in [Keys::Plain, Keys::derive(b"fuzzing")] {
        let id = keys.id(input);
        if let (Ok(mut encoder), Ok(mut decoder)) = (Encoder::new(&keys), Decoder::new(&keys)) {
            assert_eq!(decoder.decode(&id, input), None);
            let content = encoder
                .encode(&id, input)
                .ok()
                .and_then(|blob| decoder.decode(&id, &blob));
            assert!(input.len() > crate::format::CHUNK_BYTES || content.as_deref() == Some(input));
        }
    }
    if let Ok(text) = str::from_utf8(input) {
        assert!(PackId::parse(text).is_none_or(|pack| pack.to_string() == text));
        assert!(ManifestName::parse(text).is_none_or(|name| name.to_string() == text));
        assert!(records::parse_key(text).is_none_or(|backup| records::relative_key(&backup) == text));
    }
}

/// Normalizes the input as the JSON form of [`Settings`].
pub fn settings(input: &[u8]) {
    if let Ok(Ok(normal)) = serde_json::from_slice(input).map(Settings::normalize) {
        assert!(normal.url.split('/').all(|segment| segment != ".."));
        assert!(normal.url.bytes().all(|byte| byte.is_ascii_graphic()));
        assert!(
            normal
                .public_proxy()
                .is_none_or(|proxy| proxy.starts_with("http://") && !proxy.contains('@'))
        );
        assert_eq!(normal.clone().normalize().ok(), Some(normal));
    }
}
