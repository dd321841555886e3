use super::*;

fn program() -> Command {
    let flag = |name: &'static str| Arg::new(name).long(name);
    Command::new("daemon")
        .subcommand(
            Command::new("run")
                .arg(flag("config"))
                .arg(flag("dir"))
                .arg(flag("controller").action(ArgAction::Append))
                .arg(flag("api-plain").action(ArgAction::SetTrue))
                .arg(flag("replace-after").value_parser(stor_input::duration::minutes)),
        )
        .subcommand(Command::new("init").arg(flag("name")))
}

/// Loads `content` for the command line `line`. Errors call the file `FILE`.
fn load<T>(content: &[u8], line: &str, then: impl Fn(&Arguments, usize) -> T) -> Result<T, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), content).unwrap();
    let path = file.path().display().to_string();
    let line = format!("daemon {line} --config={path}");
    let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
    let count = words.len();
    let arguments = Arguments::load(&program(), words);
    let mut arguments = arguments.map_err(|error| error.to_string().replace(&path, "FILE"))?;
    arguments.file = Some("FILE".into());
    let parsed = program().try_get_matches_from(&arguments.words);
    parsed.map_err(|error| error.to_string())?;
    Ok(then(&arguments, count))
}

/// The words that the file adds to the command line.
fn added(content: impl AsRef<[u8]>, line: &str) -> Result<String, String> {
    load(content.as_ref(), line, |arguments, count| {
        arguments.words[count..].join(" ".as_ref()).into_string().unwrap()
    })
}

#[test]
fn each_key_is_a_flag() {
    let text = "dir = '/srv'\ncontroller = ['a', 'b']\napi_plain = true\nreplace-after = 30\nname = 'c1'";
    assert_eq!(
        added(text, "run").unwrap(),
        "--api-plain --controller=a --controller=b --dir=/srv --replace-after=30"
    );
}

#[test]
fn the_command_line_overrides_the_file() {
    let text = "dir = '/srv'\ncontroller = ['a']\napi_plain = false";
    assert_eq!(added(text, "run --dir=/x --controller b").unwrap(), "");
}

#[test]
fn a_boolean_may_be_a_string_or_a_number() {
    for (value, words) in [
        ("'true'", "--api-plain"),
        ("1", "--api-plain"),
        ("'false'", ""),
        ("0", ""),
    ] {
        assert_eq!(added(format!("api_plain = {value}"), "run").unwrap(), words);
    }
}

#[test]
fn the_file_may_have_another_encoding() {
    let utf16: Vec<u8> = "\u{feff}dir = '/srv'\r\n"
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    for content in [&utf16[..], b"\xef\xbb\xbfdir = '/srv'"] {
        assert_eq!(added(content, "run").unwrap(), "--dir=/srv");
    }
    let error = added(b"# Gr\xf6\xdfe\ndir = '/srv'", "run").unwrap_err();
    assert!(
        error.contains("FILE") && error.contains("not text in UTF-8"),
        "{error}"
    );
}

#[test]
fn errors_name_the_file_and_the_key() {
    for (text, error) in [
        (
            "drectory = 1",
            "unknown key \"drectory\"; the valid keys are api_plain, controller, dir, name, replace_after",
        ),
        (
            "[dir]",
            "dir: expected a string, a number or a boolean, not a TOML table",
        ),
        ("dir = ['a', 'b']", "dir: expected one value, not a list"),
        (
            "api_plain = 'maybe'",
            "api_plain: \"maybe\" is neither true nor false",
        ),
        (
            "replace_after = '9s'",
            "replace_after: \"9s\" is not a whole number of minutes",
        ),
    ] {
        assert_eq!(added(text, "run").unwrap_err(), format!("FILE: {error}"));
    }
    assert!(
        added("dir = ", "run")
            .unwrap_err()
            .starts_with("FILE: TOML parse error at line 1")
    );
}

#[test]
fn a_later_error_is_attributed_to_the_keys_it_names() {
    let locate = |message| load(b"api_plain = true", "run --dir=/x", |one, _| one.locate(message)).unwrap();
    assert_eq!(
        locate("--api-plain needs --dir"),
        "FILE: api_plain: --api-plain needs --dir"
    );
    assert_eq!(locate("--dir is empty"), "--dir is empty");
}
