//! Embeds the files of `migrations/`, as the argument of `stor_raft::migrator`.

use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;
use std::{env, fs};

const MIGRATIONS: &str = "../../migrations";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={MIGRATIONS}");
    let mut files = Vec::new();
    for entry in fs::read_dir(MIGRATIONS)? {
        files.push(entry?.file_name().to_string_lossy().into_owned());
    }
    files.sort();
    let mut list = String::new();
    for file in files {
        let Some(name) = file.strip_suffix(".sql") else {
            continue;
        };
        let misnamed = || format!("migrations/{file} must be named NUMBER_description.sql");
        let (version, description) = name.split_once('_').ok_or_else(misnamed)?;
        let version: i64 = version.parse().map_err(|_| misnamed())?;
        let sql = fs::read_to_string(Path::new(MIGRATIONS).join(&file))?;
        writeln!(list, "({version}, {:?}, {sql:?}),", description.replace('_', " "))?;
    }
    let out = Path::new(&env::var("OUT_DIR")?).join("migrations.rs");
    Ok(fs::write(out, format!("&[{list}]"))?)
}
