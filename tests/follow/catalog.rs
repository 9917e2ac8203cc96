//! A follower's list of topics, while the broker changes it.

use std::fs;
use std::thread;

use headwater::Follower;

use crate::support::{close, directory, join_thread, open_dir};

fn names(follower: &Follower) -> Vec<String> {
    follower.topics().expect("the topics").iter().map(ToString::to_string).collect()
}

#[test]
fn list_is_current_while_meta_is_replaced_and_appended_to() {
    // From 128 topics on, the broker appends its changes (F-3).
    let all: Vec<_> = (0..140).map(|number| format!("t{number:03}")).collect();
    let dir = directory();
    let follower = Follower::open(dir.path()).unwrap();
    let (path, created) = (dir.path().to_owned(), all.clone());
    let writer = thread::spawn(move || {
        let broker = open_dir(&path);
        created.iter().for_each(|name| drop(broker.topic(name).create().unwrap()));
        broker
    });
    let mut count = 0;
    while !writer.is_finished() {
        let listed = names(&follower);
        assert!(listed.len() >= count && all.starts_with(&listed), "{listed:?} after {count} topics");
        count = listed.len();
        thread::yield_now();
    }
    let broker = join_thread("the writer", writer);
    assert!(fs::read_to_string(dir.path().join("meta")).unwrap().starts_with("headwater meta 3"));
    assert_eq!(names(&follower), all);
    broker.delete_topic("t000").unwrap();
    broker.topic("t001").open().unwrap().alter(|config| config.partitions = 2).unwrap();
    assert_eq!((names(&follower), follower.topic_config("t001").unwrap().partitions), (all[1..].to_vec(), 2));
}

#[test]
fn marker_file_deletes_a_topic_that_meta_still_lists() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let [id, _] = ["a", "b"].map(|name| broker.topic(name).create().unwrap().id());
    close(broker);
    let follower = Follower::open(dir.path()).unwrap();
    assert_eq!(names(&follower), ["a", "b"]);
    fs::write(dir.path().join(format!("deleted-{id}")), "").unwrap();
    assert_eq!(names(&follower), ["b"]);
}

#[test]
fn directory_that_a_broker_would_refuse_is_an_error_and_never_empty() {
    let dir = directory();
    let broker = open_dir(dir.path());
    broker.topic("a").create().unwrap();
    close(broker);
    let (follower, meta) = (Follower::open(dir.path()).unwrap(), dir.path().join("meta"));
    let is_refused = || follower.topics().is_err_and(|error| error.kind() == "not_a_data_directory");
    let text = fs::read(&meta).unwrap();
    fs::write(&meta, &text[..text.len() - 2]).unwrap();
    assert!(is_refused(), "`meta` is cut short");
    fs::remove_file(&meta).unwrap();
    assert!(is_refused(), "`meta` is missing");
    fs::write(&meta, &text).unwrap();
    assert_eq!(names(&follower), ["a"]);
    fs::create_dir_all(dir.path().join("cluster/log")).unwrap();
    assert!(is_refused(), "a node's identity is missing");
    fs::remove_dir_all(dir.path().join("cluster")).unwrap();
    fs::write(dir.path().join("backup-unfinished"), "").unwrap();
    assert!(is_refused(), "the backup is unfinished");
}
