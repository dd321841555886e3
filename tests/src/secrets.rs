//! Leak detection: collects the secrets of a cluster and searches for them where they must not appear.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context as _, bail, ensure};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use stor_host::lock;

/// Interval between scans of the machine's processes. Most commands run longer than this.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);

/// The secrets to search for, each with a name and its bytes.
#[derive(Debug, Default)]
pub struct Secrets(Vec<(String, Vec<u8>)>);

impl Secrets {
    /// Adds the secret part of a token, both as text and in its binary wire form.
    pub fn add_token(&mut self, name: &str, text: &str) -> anyhow::Result<()> {
        let secret = text.trim().split('-').nth(2).context("invalid token format")?;
        let digits = secret.as_bytes().chunks(2);
        let raw: Result<Vec<u8>, _> = digits
            .map(|pair| u8::from_str_radix(&String::from_utf8_lossy(pair), 16))
            .collect();
        self.add(name, secret.as_bytes());
        self.add(name, &raw?);
        Ok(())
    }

    /// Adds the private key in a PEM file, both as its second Base64 line and as raw bytes.
    pub fn add_key(&mut self, path: &Path) -> anyhow::Result<()> {
        let text = fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
        let (_, key) = text
            .split_once("PRIVATE KEY-----\n")
            .with_context(|| format!("no key in {}", path.display()))?;
        let line = key.lines().nth(1).context("the key has only one line")?;
        self.add(&path.display().to_string(), line.as_bytes());
        let text = key.split_once("-----END").map_or(key, |(text, _)| text);
        // In a PKCS #8 encoding of a P-256 key, the 32 key bytes follow a 36-byte header.
        let raw = decode_base64(text);
        let raw = raw.get(36..68).context("the key is too short")?;
        self.add(&format!("{}, raw", path.display()), raw);
        Ok(())
    }

    /// Adds patterns that match every attach token for a volume, in wire form and printed as numbers. All
    /// tokens start with the same prefix and contain the volume id.
    pub fn add_attach_tokens(&mut self, volume: uuid::Uuid) {
        self.add("an attach token", volume.as_bytes());
        self.add("an attach token (debug format)", b"83, 116, 82, 49, 1, ");
        self.add("an attach token (JSON)", b"83,116,82,49,1,0");
    }

    /// Adds a literal byte sequence.
    pub fn add(&mut self, name: &str, bytes: &[u8]) {
        self.0.push((name.to_owned(), bytes.to_vec()));
    }

    /// Fails if `bytes` contains any of the secrets. Uses a single pass with little work per byte, because
    /// logs are long and test builds are slow.
    pub fn check_not_in(&self, location: &str, bytes: &[u8]) -> anyhow::Result<()> {
        let mut prefixes = vec![false; 1 << 16];
        for (name, secret) in &self.0 {
            ensure!(secret.len() >= 16, "{name} is too short to search for reliably");
            let prefix = secret.first_chunk().copied().unwrap_or_default();
            if let Some(location) = prefixes.get_mut(usize::from(u16::from_le_bytes(prefix))) {
                *location = true;
            }
        }
        for (at, pair) in bytes.windows(2).enumerate() {
            let prefix = pair.first_chunk().copied().unwrap_or_default();
            if prefixes.get(usize::from(u16::from_le_bytes(prefix))) != Some(&true) {
                continue;
            }
            let rest = bytes.get(at..).unwrap_or_default();
            let found = self.0.iter().find(|(_, secret)| rest.starts_with(secret));
            if let Some((name, _)) = found {
                bail!("the secret of {name} was found in {location} at byte {at}");
            }
        }
        Ok(())
    }

    /// Checks every file below `dir` that `filter` accepts. Returns their total size.
    pub fn check_not_below(&self, dir: &Path, filter: &dyn Fn(&Path) -> bool) -> anyhow::Result<usize> {
        let mut bytes = 0;
        for entry in fs::read_dir(dir).with_context(|| format!("listing {}", dir.display()))? {
            let path = entry?.path();
            if path.is_dir() {
                bytes += self.check_not_below(&path, filter)?;
            } else if path.is_file() && filter(&path) {
                bytes += self.check_not_in_file(&path)?;
            }
        }
        Ok(bytes)
    }

    /// Returns the size of the file. Skips its holes, because a replica's metadata file has gigabytes of them.
    fn check_not_in_file(&self, path: &Path) -> anyhow::Result<usize> {
        // A secret may start or end with zeroes that lie in a hole.
        let margin = self.0.iter().map(|(_, secret)| secret.len() as u64).max();
        let margin = margin.unwrap_or(0);
        let (file, mut end) = (fs::File::open(path)?, 0);
        loop {
            let data = match seek(&file, SeekFrom::Data(end)) {
                Err(Errno::NXIO) => return Ok(usize::try_from(file.metadata()?.len())?),
                found => found?,
            };
            end = seek(&file, SeekFrom::Hole(data))?;
            let start = seek(&file, SeekFrom::Start(data.saturating_sub(margin)))?;
            let mut content = Vec::new();
            (&file).take(end + margin - start).read_to_end(&mut content)?;
            self.check_not_in(&format!("{} from byte {start}", path.display()), &content)?;
        }
    }
}

/// Decodes Base64 text.
fn decode_base64(text: &str) -> Vec<u8> {
    const DIGITS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let digits = text
        .bytes()
        .filter_map(|byte| DIGITS.iter().position(|digit| *digit == byte));
    let bits: Vec<bool> = digits
        .flat_map(|digit| (0..6).rev().map(move |bit| digit >> bit & 1 == 1))
        .collect();
    let byte = |bits: &[bool; 8]| bits.iter().fold(0, |byte, bit| byte << 1 | u8::from(*bit));
    bits.as_chunks::<8>().0.iter().map(byte).collect()
}

/// Background collector of the command lines of all processes on the machine.
#[derive(Debug)]
pub struct Processes {
    stop: Arc<AtomicBool>,
    command_lines: Arc<Mutex<BTreeSet<Vec<u8>>>>,
    thread: JoinHandle<()>,
}

impl Processes {
    /// Starts collecting.
    pub fn watch() -> Self {
        let (stop, command_lines) = (Arc::new(AtomicBool::new(false)), Arc::default());
        let (ended, all) = (Arc::clone(&stop), Arc::clone(&command_lines));
        let thread = thread::spawn(move || {
            while !ended.load(Ordering::SeqCst) {
                // A process may exit during the scan.
                _ = scan(&all);
                thread::sleep(SCAN_INTERVAL);
            }
        });
        Self {
            stop,
            command_lines,
            thread,
        }
    }

    /// Stops collecting and returns the distinct command lines.
    pub fn end(self) -> anyhow::Result<Vec<Vec<u8>>> {
        self.stop.store(true, Ordering::SeqCst);
        self.thread.join().ok().context("the process scan panicked")?;
        let mut command_lines = lock(&self.command_lines);
        Ok(std::mem::take(&mut *command_lines).into_iter().collect())
    }
}

fn scan(command_lines: &Mutex<BTreeSet<Vec<u8>>>) -> io::Result<()> {
    for entry in fs::read_dir("/proc")? {
        if let Ok(line) = fs::read(entry?.path().join("cmdline"))
            && !line.is_empty()
        {
            lock(command_lines).insert(line);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_detected_in_text_and_binary_form() {
        let mut secrets = Secrets::default();
        secrets
            .add_token("t", "stor1-aa-000102030405060708090a0b0c0d0e0f-bb")
            .unwrap();
        let raw: Vec<u8> = [9, 9, 0, 0].into_iter().chain(1..16).collect();
        assert!(secrets.check_not_in("here", &raw).is_err());
        assert!(
            secrets
                .check_not_in("here", b"x000102030405060708090a0b0c0d0e0fx")
                .is_err()
        );
        assert!(secrets.check_not_in("here", &raw[..18]).is_ok());
        assert_eq!(decode_base64("AAEC\n/v8="), [0, 1, 2, 254, 255]);
    }
}
