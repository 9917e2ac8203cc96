//! A seeded model of writers, rotation schemes, links, replacement, mounts, restarts and power cuts.
//!
//! The model keeps the bytes of each generation of each file. At the end, the topic must have their lines once and in order.
//! `HEADWATER_TAIL_SEEDS=FIRST..END` chooses the seeds.

use std::collections::HashMap;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use headwater::connect::tail::TailSource;
use headwater::connect::{Pipeline, PipelineState};

use crate::support::{LONG, Random, until, until_healed};
use crate::tail::{Controls, Logs, gzip, probe};

#[derive(Clone, Copy, PartialEq, Debug)]
enum Scheme {
    /// `logrotate` with `create`: older files get higher numbers.
    Numbered,
    /// `logrotate` with `dateext`.
    Dated,
    CopyTruncate,
    /// The kubelet: the pattern matches a link, and the file behind it is rotated.
    BehindLink,
    /// `cronolog`: the link is pointed at each new file.
    Relinked,
    /// A file that is delivered again with changes.
    Replaced,
}

#[derive(Debug)]
struct Writer {
    scheme: Scheme,
    /// The name that the pattern matches, and the one that is written.
    name: String,
    active: String,
    /// What each generation starts with.
    header: String,
    compresses: bool,
    /// The names of the rotated files that still exist, oldest first.
    rotated: Vec<String>,
    generations: Vec<String>,
}

struct World {
    random: Random,
    logs: Logs,
    patterns: Vec<PathBuf>,
    max_open_files: usize,
    writers: Vec<Writer>,
    pipeline: Option<(Pipeline, Arc<Controls>)>,
    /// The length that a power cut would leave at least, by inode.
    durable: Arc<Mutex<HashMap<u64, u64>>>,
    lines: u64,
    history: Vec<String>,
}

impl World {
    fn new(seed: u64) -> Self {
        let (mut random, logs) = (Random::from_seed(seed), Logs::new());
        let max_open_files = [0, 1, 64][random.below(3) as usize];
        let (patterns, writers, pipeline, durable, lines, history) = Default::default();
        let mut world = Self { random, logs, patterns, max_open_files, writers, pipeline, durable, lines, history };
        for index in 0..=world.below(3) {
            world.add_writer(index);
        }
        world.settle();
        world
    }

    fn below(&mut self, end: usize) -> usize {
        self.random.below(end as u64) as usize
    }

    fn chance(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    fn add_writer(&mut self, index: usize) {
        use Scheme::{BehindLink, CopyTruncate, Dated, Numbered, Relinked, Replaced};
        let scheme = [Numbered, Dated, CopyTruncate, BehindLink, Relinked, Replaced][self.below(6)];
        let name = format!("volume/logs/w{index}.log");
        let active = match scheme {
            BehindLink => format!("volume/pods/{index}/0.log"),
            Relinked => format!("volume/days/{index}-0000.log"),
            _ => name.clone(),
        };
        let header = ["", "header\n", &format!("{}\n", "#".repeat(1500))][self.below(3)].to_owned();
        let compresses = scheme != Relinked && self.chance(40);
        let pattern = format!("{name}{}", if self.chance(50) { "*" } else { "" });
        self.patterns.push(self.logs.path(&pattern));
        self.history.push(format!("{pattern}: {scheme:?}, header of {}, compresses: {compresses}", header.len()));
        let (rotated, generations) = Default::default();
        self.writers.push(Writer { scheme, name, active, header, compresses, rotated, generations });
        self.start_generation(index);
        if scheme == Replaced {
            self.write(index, 60, true);
        }
    }

    /// Makes a change that the source sees at once.
    fn change(&self, change: impl FnOnce()) {
        match &self.pipeline {
            Some((_, controls)) => controls.between_polls(change),
            None => change(),
        }
    }

    fn start_generation(&mut self, index: usize) {
        let Writer { name, active, header, .. } = &self.writers[index];
        self.change(|| {
            self.logs.append(active, header);
            self.durable.lock().unwrap().insert(self.logs.path(active).metadata().unwrap().ino(), header.len() as u64);
            if name != active {
                fs::create_dir_all(self.logs.path("volume/logs")).unwrap();
                symlink(self.logs.path(active), self.logs.path("link")).unwrap();
                self.logs.rename("link", name);
            }
        });
        let writer = &mut self.writers[index];
        writer.generations.push(writer.header.clone());
    }

    fn write(&mut self, index: usize, count: usize, ends_line: bool) {
        let mut text = String::new();
        for _ in 0..count {
            self.lines += 1;
            let filler = "x".repeat(50 + self.below(40));
            text += &format!("{:06} {filler}\n", self.lines);
        }
        text.truncate(text.len() - if ends_line { 0 } else { 20 });
        self.history.push(format!("w{index} writes up to line {}, ending it: {ends_line}", self.lines));
        self.change(|| _ = self.logs.append(&self.writers[index].active, &text));
        *self.writers[index].generations.last_mut().unwrap() += &text;
    }

    /// Lets the source look now and then, also in the middle of a rotation.
    fn maybe_poll(&mut self) {
        if self.pipeline.is_some() && self.chance(30) {
            self.history.push("the source catches up".into());
            self.catch_up();
        }
    }

    fn rotate(&mut self, index: usize) {
        self.history.push(format!("w{index} rotates"));
        let Writer { scheme, ref active, ref generations, .. } = self.writers[index];
        let (active, number) = (active.clone(), generations.len());
        let rotated = match scheme {
            Scheme::Replaced => return self.replace(index),
            Scheme::Numbered | Scheme::CopyTruncate => {
                for (older, age) in (0..self.writers[index].rotated.len()).map(|older| (older, number - older)) {
                    let from = &self.writers[index].rotated[older];
                    let to = format!("{active}.{age}{}", if from.ends_with("gz") { ".gz" } else { "" });
                    self.change(|| self.logs.rename(from, &to));
                    self.writers[index].rotated[older] = to;
                }
                format!("{active}.1")
            }
            Scheme::Dated => format!("{active}-2030{number:04}"),
            Scheme::BehindLink => format!("{active}.2030{number:04}-120000"),
            Scheme::Relinked => {
                self.writers[index].active = format!("volume/days/{index}-{number:04}.log");
                return self.start_generation(index);
            }
        };
        if scheme == Scheme::CopyTruncate {
            self.change(|| self.logs.copy(&active, &rotated));
            self.maybe_poll();
            self.change(|| self.logs.truncate(&active));
        } else {
            self.change(|| self.logs.rename(&active, &rotated));
        }
        self.maybe_poll();
        self.start_generation(index);
        self.writers[index].rotated.push(rotated);
        if self.writers[index].compresses {
            // With `delaycompress`, the latest stays as it is.
            let delay = self.below(2);
            (0..self.writers[index].rotated.len() - delay).for_each(|older| self.compress(index, older));
        }
    }

    fn compress(&mut self, index: usize, older: usize) {
        let name = self.writers[index].rotated[older].clone();
        if name.ends_with("gz") {
            return;
        }
        if self.writers[index].scheme == Scheme::CopyTruncate && self.pipeline.is_some() {
            // The source needs one scan between an empty file's first line and the compression of its copy.
            self.settle();
        }
        self.history.push(format!("{name} is compressed"));
        let (path, archive) = (self.logs.path(&name), format!("{name}.gz"));
        self.change(|| {
            let file = self.logs.append(&archive, gzip(&fs::read_to_string(&path).unwrap()));
            file.set_modified(path.metadata().unwrap().modified().unwrap()).unwrap();
        });
        self.maybe_poll();
        self.change(|| self.logs.remove(&name));
        self.writers[index].rotated[older] = archive;
    }

    /// Delivers a file again with more lines, with a change in the middle, or with both.
    fn replace(&mut self, index: usize) {
        self.write(index, 1, true);
        self.settle();
        let mut content = self.writers[index].generations.last().unwrap().clone();
        let [is_edited, is_in_place, is_longer] = [70, 50, 50].map(|percent| self.chance(percent));
        self.history.push(format!("edited: {is_edited}, in place: {is_in_place}, longer: {is_longer}"));
        if is_edited {
            let middle = content.len() / 2 + content[content.len() / 2..].find('x').unwrap();
            content.replace_range(middle..=middle, "y");
        } else {
            self.writers[index].generations.pop();
        }
        content += if is_longer { "one more\n" } else { "" };
        let active = &self.writers[index].active;
        self.change(|| {
            let target = if is_in_place { active } else { "upload" };
            self.logs.truncate(target);
            self.logs.append(target, &content);
            self.logs.rename(target, active);
            self.durable.lock().unwrap().insert(self.logs.path(active).metadata().unwrap().ino(), content.len() as u64);
        });
        self.writers[index].generations.push(content);
    }

    fn start(&mut self) {
        if self.pipeline.is_none() {
            self.history.push("the pipeline starts".into());
            let durable = Arc::clone(&self.durable);
            let source = TailSource::new(&self.patterns).max_open_files(self.max_open_files).rotation_wait(10 * LONG);
            let (source, controls) =
                probe(source.observe_syncs(move |inode, size| _ = durable.lock().unwrap().insert(inode, size)));
            self.pipeline = Some((self.logs.start(source), controls));
        }
    }

    fn catch_up(&self) {
        until_healed(&self.pipeline.as_ref().unwrap().0);
    }

    fn settle(&mut self) {
        self.start();
        self.history.push("the source catches up".into());
        self.catch_up();
    }

    /// Stops the pipeline. In a crash, its last records have no checkpoint.
    fn stop(&mut self, is_crash: bool) {
        let Some((_, controls)) = &self.pipeline else { return };
        self.history.push(format!("the pipeline stops; crash: {is_crash}"));
        if is_crash {
            controls.drops_checkpoints.store(true, Ordering::Relaxed);
            let index = self.below(self.writers.len());
            self.write(index, 3, true);
            self.catch_up();
        }
        self.pipeline.take().unwrap().0.stop(LONG).unwrap();
    }

    /// Takes back some of what nobody has made durable.
    fn cut_power(&mut self) {
        let is_crash = self.chance(50);
        self.stop(is_crash);
        for writer in &mut self.writers {
            let (path, content) = (self.logs.path(&writer.active), writer.generations.last_mut().unwrap());
            let durable = self.durable.lock().unwrap()[&path.metadata().unwrap().ino()] as usize;
            let length = durable + self.random.below((content.len() - durable + 1) as u64) as usize;
            self.history.push(format!("a power cut leaves {length} of {} bytes of {}", content.len(), writer.active));
            let (file, modified) =
                (File::options().write(true).open(&path).unwrap(), path.metadata().unwrap().modified());
            file.set_len(length as u64).and_then(|()| file.set_modified(modified?)).unwrap();
            content.truncate(length);
            self.durable.lock().unwrap().insert(path.metadata().unwrap().ino(), length as u64);
        }
    }

    /// Takes the volume away, lets the source notice, and brings it back.
    fn remount(&mut self) {
        (0..self.writers.len()).for_each(|index| self.write(index, 1, true));
        if self.pipeline.is_some() {
            // Otherwise its open files would outlast a rotation that it cannot see.
            self.settle();
            self.write(0, 1, true);
        }
        let leaves_directories = self.chance(50);
        self.history.push(format!("the volume is away; its directories stay: {leaves_directories}"));
        self.change(|| {
            self.logs.rename("volume", "away");
            fs::create_dir_all(self.logs.path(if leaves_directories { "volume/logs" } else { "volume" })).unwrap();
        });
        self.start();
        let (pipeline, _) = self.pipeline.as_ref().unwrap();
        until("a look at the mount point", || {
            pipeline.wait_until_caught_up(LONG).is_ok() || pipeline.status().state == PipelineState::Failed
        });
        self.change(|| {
            fs::remove_dir_all(self.logs.path("volume")).unwrap();
            self.logs.rename("away", "volume");
        });
        self.settle();
    }

    fn run(&mut self) {
        for _ in 0..40 {
            let index = self.below(self.writers.len());
            let (count, is_likely) = (1 + self.below(14), self.chance(70));
            match self.below(100) {
                0..45 => self.write(index, count, is_likely),
                45..68 => self.rotate(index),
                68..80 => self.start(),
                80..90 => self.stop(!is_likely),
                90..96 => self.cut_power(),
                _ => self.remount(),
            }
            self.maybe_poll();
        }
        (0..self.writers.len()).for_each(|index| self.write(index, 1, true));
        self.settle();
        // A restart must add nothing.
        self.stop(false);
        self.settle();
        let stored = self.logs.origins();
        for (index, writer) in self.writers.iter().enumerate() {
            let is_own = |line: &&String| line.starts_with(&format!("w{index}"));
            let stored = stored.iter().filter(is_own).map(|line| line.split_once(':').unwrap().1);
            // Nothing shows that a file with only its header was rotated.
            let is_header = |line: &&str| writer.header.strip_suffix('\n') == Some(line);
            let (headers, stored): (Vec<_>, Vec<_>) = stored.partition(is_header);
            let written = writer.generations.iter().flat_map(|content| content.lines());
            let written = Vec::from_iter(written.filter(|line| !is_header(line)));
            let same = stored.iter().zip(&written).take_while(|(stored, written)| stored == written).count();
            let start = |lines: &[&str]| Vec::from_iter(lines[same..].iter().take(4).map(|line| format!("{line:.8}")));
            let (counts, next) = ((stored.len(), written.len()), (start(&stored), start(&written)));
            assert!(stored == written, "w{index}: stored and written: {counts:?} lines, after {same}: {next:?}");
            assert!(headers.len() <= writer.generations.len(), "w{index}: a header is repeated");
        }
    }
}

#[test]
fn each_line_is_stored_once_and_in_order() {
    let seeds = std::env::var("HEADWATER_TAIL_SEEDS").unwrap_or_else(|_| "0..48".into());
    let [first, end] = <[&str; 2]>::from(seeds.split_once("..").unwrap()).map(|seed| seed.parse::<u64>().unwrap());
    let (next, failed) = (AtomicU64::new(first), Mutex::new(Vec::new()));
    // A run mostly waits.
    std::thread::scope(|scope| {
        for _ in 0..16 {
            scope.spawn(|| {
                for seed in
                    std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed)).take_while(|seed| *seed < end)
                {
                    let mut world = World::new(seed);
                    if let Err(panic) = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| world.run())) {
                        let (problem, history) = (panic.downcast_ref::<String>(), world.history.join("\n"));
                        failed
                            .lock()
                            .unwrap()
                            .push(format!("seed {seed}: {problem:?}\n{} open files\n{history}", world.max_open_files));
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "{} seeds failed\n{}", failed.len(), failed.join("\n\n"));
}
