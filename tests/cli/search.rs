//! `consume --key` and `--search`.

use headwater::{Broker, Record};

use crate::support::{directory, on_both, run};

#[test]
fn only_matching_records_are_printed_and_counted() {
    on_both(|run| {
        let run = |line: &str| run(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(run("topics create t").0, 0);
        for record in ["Berlin -k a", "ZÜRICH -k ab", "Bern -k a -H via=zürich", "Zürich -k b"] {
            assert_eq!(run(&format!("produce t {record}")).0, 0);
        }
        let found = [
            ("--key a", "Berlin\nBern\n"),
            ("--search zürich", "ZÜRICH\nBern\nZürich\n"),
            ("--search zürich -n 2", "ZÜRICH\nBern\n"),
            ("--search zürich --key a", "Bern\n"),
            ("--search 5ac39c --hex", "ZÜRICH\n"),
            ("--search Paris", ""),
        ];
        for (options, expected) in found {
            let (code, out, errors) = run(&format!("consume t {options}"));
            assert_eq!((code, out.as_str()), (0, expected), "{options}: {errors}");
        }
        for options in ["--search a --group g", "--key a --last 1", "--hex", "--search xyz --hex"] {
            assert_eq!(run(&format!("consume t {options}")).0, 2, "{options}");
        }
    });
}

#[test]
fn records_that_do_not_match_keep_the_timeout_from_expiring() {
    let dir = directory();
    let broker = Broker::open(dir.path()).expect("a broker");
    let mut producer = broker.topic("t").create().and_then(|topic| topic.producer()).expect("a producer");
    // Each poll of this backlog takes longer than the timeout.
    (0..5).for_each(|_| _ = producer.send_batch(&vec![Record::new("hay"); 1000]).expect("sent"));
    producer.produce(Record::new("needle")).expect("sent");
    let dir = dir.path().to_str().expect("the path is UTF-8");
    assert_eq!(run(&["consume", "t", "--search", "needle", "--timeout-ms", "0", "--dir", dir]).1, "needle\n");
}
