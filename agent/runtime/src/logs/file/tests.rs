//! Tests of `file.rs`.

use super::*;

fn collect(reader: &mut LogReader) -> Vec<String> {
    let mut lines = Vec::new();
    while let Some(line) = reader.next().unwrap() {
        lines.push(String::from_utf8(line.data.to_vec()).unwrap());
    }
    lines
}

fn write(writer: &mut LogWriter, text: &str) {
    let mut out = Vec::new();
    Splitter::default().push(false, 7, text.as_bytes(), &mut out);
    writer.write(&out);
}

#[test]
fn lines_come_back_with_their_stream_time_and_newline() {
    let (mut out, mut splitter) = (Vec::new(), Splitter::default());
    splitter.push(false, 1, b"a b", &mut out);
    assert!(out.is_empty());
    splitter.push(false, 2, b" c\n\nrest", &mut out);
    splitter.finish(true, 3, &mut out);
    let lines: Vec<LogLine> = out
        .split(|byte| *byte == b'\n')
        .filter(|record| !record.is_empty())
        .map(|record| parse(record).unwrap())
        .collect();
    let shown: Vec<(bool, i128, &[u8])> = lines
        .iter()
        .map(|line| (line.stderr, line.time_nanos, line.data.as_ref()))
        .collect();
    assert_eq!(
        shown,
        [
            (false, 2, &b"a b c\n"[..]),
            (false, 2, b"\n"),
            (true, 3, b"rest")
        ]
    );
}

#[test]
fn writing_continues_in_the_old_file_if_rotation_fails() {
    let dir = tempfile::tempdir().unwrap();
    let limits = LogLimits {
        max_bytes: 64,
        max_files: 3,
    };
    let mut writer = LogWriter::open(dir.path(), limits).unwrap();
    // A directory at this path makes creating the next file fail, like a disk without free inodes.
    let way = dir.path().join("new");
    fs::create_dir(&way).unwrap();
    for number in 0..10 {
        write(&mut writer, &format!("line {number}\n"));
    }
    let text = fs::read_to_string(dir.path().join("0")).unwrap();
    assert!(text.contains("line 0") && text.contains("line 9"), "{text}");
    assert!(!dir.path().join("1").exists());
    fs::remove_dir(&way).unwrap();
    write(&mut writer, "after\n");
    let text = fs::read_to_string(dir.path().join("0")).unwrap();
    assert!(text.contains("after") && !text.contains("line 9"), "{text}");
}

#[test]
fn a_long_line_is_split_into_partial_records() {
    let (mut out, mut splitter) = (Vec::new(), Splitter::default());
    splitter.push(false, 1, &vec![b'x'; 3 * MAX_PIECE], &mut out);
    let pieces: Vec<usize> = out
        .split(|byte| *byte == b'\n')
        .filter(|record| !record.is_empty())
        .map(|record| parse(record).unwrap().data.len())
        .collect();
    assert_eq!(pieces, [MAX_PIECE; 3]);
}

#[test]
fn rotation_keeps_the_newest_files_and_reading_goes_on_across_it() {
    let dir = tempfile::tempdir().unwrap();
    let limits = LogLimits {
        max_bytes: 30,
        max_files: 3,
    };
    let mut writer = LogWriter::open(dir.path(), limits).unwrap();
    write(&mut writer, "line 0\n");
    let mut reader = LogReader::open(dir.path(), None).unwrap();
    assert_eq!(collect(&mut reader), ["line 0\n"]);
    for index in 1..4 {
        write(&mut writer, &format!("line {index}\n"));
    }
    assert_eq!(collect(&mut reader), ["line 1\n", "line 2\n", "line 3\n"]);
    for index in 4..40 {
        write(&mut writer, &format!("line {index}\n"));
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
    let kept = collect(&mut LogReader::open(dir.path(), None).unwrap());
    assert_eq!(kept.last().unwrap(), "line 39\n");
    assert!(kept.len() >= 6 && kept.len() < 20, "{kept:?}");
    // The reader still gets the lines of the file it had open, but misses those rotated away.
    assert!(collect(&mut reader).ends_with(&kept));
}

#[test]
fn tail_counts_from_the_end() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = LogWriter::open(
        dir.path(),
        LogLimits {
            max_bytes: 30,
            max_files: 5,
        },
    )
    .unwrap();
    for index in 0..10 {
        write(&mut writer, &format!("line {index}\n"));
    }
    let tail = |count| collect(&mut LogReader::open(dir.path(), Some(count)).unwrap());
    assert_eq!(tail(2), ["line 8\n", "line 9\n"]);
    assert_eq!(tail(0), Vec::<String>::new());
    assert_eq!(
        tail(100).len(),
        collect(&mut LogReader::open(dir.path(), None).unwrap()).len()
    );
}

#[tokio::test]
async fn a_tail_grows_with_the_log_only_if_it_is_followed() {
    use crate::logs::follow::{Follower, Start};
    use crate::shim::record::names;

    for (follow, lines) in [(false, 1), (true, 2)] {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join(names::LOG);
        std::fs::create_dir(&log).unwrap();
        let limits = LogLimits {
            max_bytes: 1 << 20,
            max_files: 1,
        };
        let mut writer = LogWriter::open(&log, limits).unwrap();
        write(&mut writer, "11\n12\n");
        let follower = Follower::open(dir.path().into(), follow, Start::Tail(Some(1)), usize::MAX);
        let mut follower = follower.await.unwrap();
        write(&mut writer, "13\n");
        let batch = follower.next().await.unwrap().unwrap();
        assert_eq!((&batch[0].data[..], batch.len()), (&b"12\n"[..], lines));
    }
}

#[test]
fn tail_counts_lines_however_long_and_mixed_they_are() {
    let dir = tempfile::tempdir().unwrap();
    let limits = LogLimits {
        max_bytes: 1 << 30,
        max_files: 1,
    };
    let mut writer = LogWriter::open(dir.path(), limits).unwrap();
    let (mut stdout, mut stderr) = (Splitter::default(), Splitter::default());
    let (mut out, long) = (Vec::new(), "x".repeat(3 * MAX_PIECE));
    stdout.push(false, 1, b"first\n", &mut out);
    stdout.push(false, 2, long.as_bytes(), &mut out);
    stderr.push(true, 3, b"meanwhile\n", &mut out);
    stdout.push(false, 4, b"its end\n", &mut out);
    writer.write(&out);
    let tail = |count| collect(&mut LogReader::open(dir.path(), Some(count)).unwrap()).concat();
    assert_eq!(tail(1), "meanwhile\n");
    let both = tail(2);
    assert_eq!(both.len(), long.len() + "meanwhile\nits end\n".len());
    assert!(both.starts_with("xxx") && both.ends_with("its end\n"));
    assert!(tail(3).starts_with("first\nxxx"));
}

#[test]
fn a_truncated_file_is_read_from_its_beginning() {
    let dir = tempfile::tempdir().unwrap();
    let limits = LogLimits {
        max_bytes: 1 << 20,
        max_files: 2,
    };
    let mut writer = LogWriter::open(dir.path(), limits).unwrap();
    write(&mut writer, "a long line before\n");
    let mut reader = LogReader::open(dir.path(), None).unwrap();
    assert_eq!(collect(&mut reader), ["a long line before\n"]);
    let file = OpenOptions::new().write(true).open(dir.path().join("0"));
    file.unwrap().set_len(0).unwrap();
    assert_eq!(collect(&mut reader), [""; 0]);
    write(&mut writer, "after\n");
    assert_eq!(collect(&mut reader), ["after\n"]);
}

#[test]
fn a_log_that_is_moved_is_read_to_its_end() {
    let dir = tempfile::tempdir().unwrap();
    let limits = LogLimits {
        max_bytes: 30,
        max_files: 5,
    };
    let (here, there) = (dir.path().join("here"), dir.path().join("there"));
    let mut writer = LogWriter::open(&here, limits).unwrap();
    write(&mut writer, "first\n");
    let mut reader = LogReader::open(&here, None).unwrap();
    assert_eq!(collect(&mut reader), ["first\n"]);
    for line in ["second\n", "third\n", "fourth\n"] {
        write(&mut writer, line);
    }
    fs::rename(&here, &there).unwrap();
    assert_eq!(collect(&mut reader), ["second\n", "third\n", "fourth\n"]);
}

#[test]
fn damaged_records_are_left_out() {
    for record in [&b""[..], b"x", b"1 3 F a", b"1 1 X a", b"1 1 F"] {
        assert!(parse(record).is_none(), "{record:?}");
    }
}

#[test]
fn tail_counts_back_from_an_end_time_across_rotations() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("1"), "1 1 F a\n2 1 F b\n").unwrap();
    fs::write(dir.path().join("0"), "3 1 F c\n4 1 F d\n").unwrap();
    for (until, expected) in [(1, ""), (2, "a\n"), (4, "b\nc\n"), (9, "c\nd\n")] {
        let mut reader = LogReader::open_before(dir.path(), Some(2), Some(until)).unwrap();
        reader.end_with_tail();
        assert_eq!(collect(&mut reader).concat(), expected);
    }
}
