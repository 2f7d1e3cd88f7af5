//! Runs the commands of the tutorials, the front page, and the pages on undo and disasters, as a reader would copy them.

use kuorum_tests::guide::{Shell, Step, blocks, pin_dependencies, section, sessions, tutorial};
use kuorum_tests::ports::free_ports;
use kuorum_tests::subject::workspace;

/// Client and peer ports of the three members in the guide.
const PORTS: [(&str, &str); 4] = [("12379", "12380"), ("22379", "22380"), ("32379", "32380"), ("42379", "42380")];

/// Free ports for those on a page.
fn ports() -> Vec<(String, String)> {
    let pairs = PORTS.iter().flat_map(|(client, peer)| {
        let (free_client, free_peer) = free_ports();
        [((*client).to_owned(), free_client.to_string()), ((*peer).to_owned(), free_peer.to_string())]
    });
    pairs.collect()
}

/// Moves the default ports to free ones, for a page that names none. Returns the client's address.
fn move_default_ports(shell: &mut Shell) -> String {
    let (client, peer) = free_ports();
    let client = format!("127.0.0.1:{client}");
    let peer = format!("http://127.0.0.1:{peer}");
    shell.run(&format!("export ETCD_LISTEN_CLIENT_URLS=http://{client} ETCD_ADVERTISE_CLIENT_URLS=http://{client}"));
    shell.run(&format!("export ETCD_LISTEN_PEER_URLS={peer} ETCD_INITIAL_ADVERTISE_PEER_URLS={peer}"));
    shell.run(&format!("export ETCD_INITIAL_CLUSTER=default={peer}"));
    shell.run(&format!("export ETCDCTL_ENDPOINTS={client} KUORUM_ENDPOINTS={client}"));
    client
}

/// A newcomer has only the binary `kuorum`.
fn assert_needs_no_etcdctl(page: &str, steps: &[Step]) {
    for step in steps {
        assert!(!step.command.contains("etcdctl"), "{page} needs a second download for: {}", step.command);
    }
}

fn follow_tutorial(name: &str) {
    let page = format!("node/docs/tutorials/{name}.md");
    let text = std::fs::read_to_string(workspace().join(&page)).expect("there is such a tutorial");
    let steps = tutorial(&text);
    assert!(steps.len() > 7, "{page} has {} commands", steps.len());
    assert_needs_no_etcdctl(&page, &steps);
    let home = tempfile::tempdir().unwrap();
    let mut shell = Shell::start(home.path(), ports());
    if !text.contains("--listen-client-urls") {
        move_default_ports(&mut shell);
    }
    // On a busy machine, an election that the page does not cause would fail a put.
    shell.run("export ETCD_ELECTION_TIMEOUT=5000");
    shell.run("export PATH=$PWD/target/release:$PATH XDG_CACHE_HOME=$PWD/cache");
    shell.follow(&page, &steps);
    assert_eq!(shell.run("jobs -r").0.concat(), "", "{page} leaves a member running");
}

#[test]
#[ignore = "needs etcd"]
fn the_tutorial_on_three_members_tells_the_truth() {
    follow_tutorial("cluster");
}

#[test]
#[ignore = "needs etcd"]
fn the_tutorial_on_backups_tells_the_truth() {
    follow_tutorial("backups");
}

#[test]
#[ignore = "needs etcd"]
fn the_tutorial_on_a_policy_tells_the_truth() {
    follow_tutorial("policy");
}

#[test]
#[ignore = "needs Rust's Wasm target"]
fn the_guide_tells_the_truth() {
    let page = "plugin-sdk/TUTORIAL.md";
    let guide = std::fs::read_to_string(workspace().join(page)).expect("there is a guide");
    let steps = sessions(&guide);
    assert!(steps.len() > 15, "the guide has {} commands", steps.len());
    assert_needs_no_etcdctl(page, &steps);
    let home = tempfile::tempdir().unwrap();
    let mut shell = Shell::start(home.path(), ports());
    shell.run("export PATH=$PWD/target/release:$PATH");
    let first_build = steps.iter().position(|step| step.command.starts_with("cargo ")).expect("the guide runs Cargo");
    shell.follow(page, &steps[..first_build]);
    pin_dependencies(&home.path().join("small-values"));
    shell.follow(page, &steps[first_build..]);
    let built = std::fs::read(home.path().join("small-values/small-values.wasm")).unwrap();
    let built = String::from_utf8_lossy(&built);
    assert!(built.contains("/src/"), "panics of a plugin name files");
    let places = [std::env::var("HOME").unwrap(), home.path().display().to_string(), workspace().display().to_string()];
    for place in places {
        assert!(!built.contains(&place), "the plugin says that it was built in {place}");
    }
}

#[test]
#[ignore = "needs etcd"]
fn the_front_page_tells_the_truth() {
    let page = "README.md";
    let front = std::fs::read_to_string(workspace().join(page)).expect("there is a front page");
    let steps = blocks(&front);
    assert!(steps.len() > 7, "the front page has {} commands", steps.len());
    assert_needs_no_etcdctl(page, &steps);
    let run = front.lines().filter(|line| line.starts_with("```"));
    assert!(
        run.eq(front.lines().filter(|line| ["```", "```js", "```sh", "```text"].contains(line))),
        "a block is not run"
    );
    let home = tempfile::tempdir().unwrap();
    let mut shell = Shell::start(home.path(), Vec::new());
    let client = move_default_ports(&mut shell);
    // A reader leaves this command running and goes on in a second terminal. The binary is built already.
    let [run, test, others @ ..] = &steps[..] else { panic!("there are commands") };
    assert!(run.command.starts_with("make run "), "{}", run.command);
    // CI itself runs this command.
    assert!(test.command.starts_with("make test "), "{}", test.command);
    assert!(include_str!("../../../.ci/run").contains("\nmake test\n"));
    shell.run("CARGO=true CARGO_TARGET_DIR= make run >run.log 2>&1 &");
    let said = shell.wait_until_healthy("run.log");
    assert!(said.iter().any(|line| line.contains("is healthy")), "{said:#?}");
    for (header, code) in
        [("Accept: */*", "200"), ("Origin: http://foreign.test", "403"), ("Host: rebound.test", "421")]
    {
        let asked = format!("curl -s --noproxy '*' -o /dev/null -w '%{{http_code}}\\n' -H '{header}' {client}/version");
        assert_eq!(shell.run(&asked).0.concat(), code, "{header}");
    }
    for (name, rest) in ["replicas.js", "off-hours.js"].into_iter().zip(front.split("```js\n").skip(1)) {
        let (script, _) = rest.split_once("```").expect("its block ends");
        std::fs::write(home.path().join(name), script).unwrap();
        shell.run(&format!("cp {}/{name} .", home.path().display()));
    }
    shell.follow(page, others);
}

#[test]
#[ignore = "needs etcd"]
fn deleted_keys_come_back_as_the_page_says() {
    let page = "node/docs/undo.md";
    let text = std::fs::read_to_string(workspace().join(page)).expect("there is a page on undo");
    let steps = sessions(section(&text, "## Put deleted keys back"));
    assert!(steps.len() > 7, "the page has {} commands", steps.len());
    let home = tempfile::tempdir().unwrap();
    let mut shell = Shell::start(home.path(), Vec::new());
    move_default_ports(&mut shell);
    shell.run("export PATH=$PWD/target/release:$PATH XDG_CACHE_HOME=$PWD/cache");
    shell.run("kuorum >log 2>&1 &");
    shell.wait_until_healthy("log");
    shell.follow(page, &steps);
}

#[test]
#[ignore = "needs etcd"]
fn a_cluster_that_was_lost_comes_back_as_the_page_says() {
    let page = "node/docs/clustering.md";
    let text = std::fs::read_to_string(workspace().join(page)).expect("there is a page on clustering");
    let sections = ["## Start a cluster", "## Add a member"].map(|heading| section(&text, heading));
    let starts: Vec<String> = sections.into_iter().flat_map(blocks).map(|step| step.command).collect();
    let (of_etcdctl, mut starts): (Vec<&String>, Vec<&String>) =
        starts.iter().partition(|command| command.starts_with("etcdctl"));
    let [_, add, promote] = of_etcdctl[..] else { panic!("{of_etcdctl:?}") };
    let start_fourth = starts.pop().expect("there are starts");
    let snapshots = std::fs::read_to_string(workspace().join("node/docs/snapshots.md")).expect("it is there");
    let saving = ["## Save a snapshot", "## Verify a snapshot"].map(|heading| section(&snapshots, heading));
    let before: Vec<Step> = saving.into_iter().flat_map(blocks).collect();
    let backups = std::fs::read_to_string(workspace().join("node/docs/backup-and-restore.md")).expect("it is there");
    let recovery = section(&backups, "## Restore a cluster");
    let restore = recovery.split('`').find(|span| span.starts_with("--restore-from=backup.db"));
    let restore = restore.expect("it has the flags").replace("=ALL", "=$C");
    assert_eq!((starts.len(), before.len()), (6, 3));
    let home = tempfile::tempdir().unwrap();
    let mut shell = Shell::start(home.path(), ports());
    let mut run = |command: &str| {
        let (printed, status) = shell.run(command);
        assert_eq!(status, 0, "{command}\n{}", printed.join("\n"));
        printed.join("\n")
    };
    run("export PATH=$PWD/target/release:$PATH");
    run("all='etcdctl --endpoints 127.0.0.1:12379,127.0.0.1:22379,127.0.0.1:32379'");
    let start = |run: &mut dyn FnMut(&str) -> String, flags: &str| {
        for command in &starts {
            // Each member has a terminal of its own on the page.
            run(&if command.starts_with("kuorum") {
                format!("{command} {flags} >>log 2>&1 &")
            } else {
                (*command).clone()
            });
        }
        run("until $all endpoint health >>log 2>&1; do sleep 0.1; done");
    };
    start(&mut run, "");
    run("for n in $(seq 9); do $all put k$n $n; done; $all del k3; $all put k4 again");
    let read = "$all get '' --prefix --write-out=fields | grep -E 'Key|Value|Version|Lease'";
    let expected = run(read);
    assert!(expected.contains("again"));
    before.iter().for_each(|step| drop(run(&step.command)));

    run("kill -KILL $(jobs -p); wait; rm -r a.etcd b.etcd c.etcd");
    start(&mut run, &restore);
    assert_eq!(run(read), expected);
    let hashes = run("$all endpoint hashkv | cut -d, -f2 | sort -u");
    assert_eq!(hashes.lines().filter(|line| !line.is_empty()).count(), 1, "{hashes}");
    assert!(run("$all put later 1 -w json").contains("\"revision\":1000000"));

    // Members have to know each other for some seconds.
    run(&format!("until {add} >added 2>>log; do sleep 0.1; done"));
    run("export $(grep -o 'ETCD_.*' added | tr -d '\"')");
    run(&format!("{start_fourth} >>log 2>&1 &"));
    let promote = promote.replace("ID", "$(awk '/^Member/ { print $2 }' added)");
    run(&format!("until {promote} >>log 2>&1; do sleep 0.1; done"));
    let read = run("until etcdctl --endpoints 127.0.0.1:42379 get later --print-value-only 2>>log; do sleep 0.1; done");
    assert_eq!(read.trim(), "1");
}
