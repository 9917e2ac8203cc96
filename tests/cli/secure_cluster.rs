//! Runs the manual's recipe for three hosts with TLS, users and ACLs. Each host is an address on loopback.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::support::{decode_output, directory};

struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

fn shell(script: &str, dir: &Path) -> Command {
    let programs = Path::new(env!("CARGO_BIN_EXE_headwater")).parent().expect("a directory");
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").expect("PATH is set"));
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(dir).env("PATH", path).env_remove("HEADWATER_BROKER").stdin(Stdio::null());
    shell
}

#[test]
fn manual_takes_a_user_from_nothing_to_three_secure_hosts() {
    let id = std::process::id();
    let hosts = [1, 2, 3].map(|last| format!("127.{}.{}.{last}", 1 + id / 256 % 250, id % 256));
    let page =
        include_str!("../../src/docs/cluster.md").split("\n## ").find(|part| part.starts_with("Three hosts")).unwrap();
    let page = ["a", "b", "c"]
        .iter()
        .zip(&hosts)
        .fold(page.replace("DNS:", "IP:"), |page, (name, host)| page.replace(&format!("{name}.example"), host));
    let scripts = Vec::from_iter(page.split("```text\n").skip(1).map(|rest| rest.split("```").next().unwrap()));
    let [prepare, serve, administer] = scripts[..] else { panic!("{} blocks", scripts.len()) };
    let dir = directory();
    let run = |script: &str| {
        let (code, output, errors) = decode_output(&shell(script, dir.path()).output().unwrap());
        assert_eq!(code, 0, "{script}\n{output}\n{errors}");
        output
    };

    run(prepare);
    let _nodes = hosts.map(|host| {
        let home = dir.path().join(&host);
        run(&format!("mkdir {host}; cp admin.pw nodes-ca.pem {host}-* {host}"));
        Node(shell(&format!("exec {serve}"), &home).env("host", host).stdout(Stdio::null()).spawn().unwrap())
    });
    let patient = administer.replace("do sleep 1", "do sleep 1; [ $((waited = ${waited:-0} + 1)) -lt 120 ]");
    let read = "headwater consume orders";
    let output = run(&format!(
        "{patient}\nif {read} $broker --user shop --password-file shop.pw; then exit 9; fi\n{read} $admin"
    ));
    assert!(output.ends_with("paid\n"), "{output}");
}
