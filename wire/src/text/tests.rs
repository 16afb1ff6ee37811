use std::io;

use super::*;

#[test]
fn addresses_take_names_and_a_default_port() {
    assert_eq!(host_port(" localhost ", Some(5_000)), Ok(("localhost", 5_000)));
    assert_eq!(host_port("[::1]", Some(5_000)), Ok(("::1", 5_000)));
    assert_eq!(host_port("[::1]:9", Some(5_000)), Ok(("::1", 9)));
    for text in ["", "5000", ":1", "a:", "a:70000", "::1:5", "[::1:5", "[::1]5", "http://a:1", "a b"] {
        assert!(host_port(text, Some(5_000)).is_err(), "{text}");
    }
    assert!(host_port("localhost", None).is_err());
    assert_eq!(socket_addr("localhost:5000").unwrap().to_string(), "127.0.0.1:5000");
}

#[test]
fn files_are_decoded_and_bounded() {
    for bytes in [&b"a\xc3\xa9"[..], b"\xef\xbb\xbfa\xc3\xa9", b"\xff\xfea\0\xe9\0", b"\xfe\xff\0a\0\xe9"] {
        assert_eq!(read_text_from(bytes).unwrap(), "aé");
    }
    assert!(read_text_from(&b"a\n\xe9"[..]).unwrap_err().to_string().contains("line 2 is not UTF-8"));
    assert!(read_text_from(&b"\xef\xbb\xbf\xe9"[..]).is_err());
    assert_eq!(read_text_from(&b"\xff\xfea\0b"[..]).unwrap(), "a\u{fffd}");
    assert!(read_text_from(io::repeat(b'x')).unwrap_err().to_string().contains("too large"));

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, b"\xef\xbb\xbf  one \r\xef\xbb\xbftwo").unwrap();
    assert_eq!(read_pem(&file).unwrap(), b"one\ntwo\n");
    assert!(read_token(&file).is_err());
    std::fs::write(&file, "\u{feff}a.b.c \r\n\r\n").unwrap();
    assert_eq!(read_token(&file).unwrap(), "a.b.c");
}
