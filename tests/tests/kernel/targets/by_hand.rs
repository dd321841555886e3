//! The machines of these tests, driven from standard input.

use stor_tests::vm::Kernel;

use super::rig::{self, Rig};

const USAGE: &str =
    "storctl ARGS | create | connect | {g1|g2|host} SCRIPT | {freeze|resume|kill|boot|agent} GATEWAY";

fn execute(rig: &mut Rig<'_>, line: &str) -> anyhow::Result<()> {
    match line.split_once(' ').unwrap_or((line, "")) {
        ("storctl", words) => print!("{}", rig.cluster.storctl_line(words)?),
        ("create", _) => rig.create_targets()?,
        ("connect", _) => rig.connect()?,
        ("freeze", name) => rig.vm(name)?.freeze()?,
        ("resume", name) => rig.vm(name)?.resume()?,
        ("kill", name) => rig.cut_power(name)?,
        ("boot", name) => rig.boot(name)?,
        ("agent", name) => rig.start_agent(name)?,
        (name, script) => print!("{}", rig.run(name, &format!("exec 2>&1; {script}"))?),
    }
    Ok(())
}

#[test]
#[ignore = "interactive"]
fn shell() -> anyhow::Result<()> {
    rig::with(Kernel::complete(), |rig| {
        println!(
            "\nshared directory: {}\n{USAGE}\nready",
            rig.cluster.scratch().display()
        );
        for line in std::io::stdin().lines() {
            if let Err(error) = execute(rig, &line?) {
                println!("error: {error:#}");
            }
            println!("\nready");
        }
        Ok(())
    })
}
