//! Random operations on one file against an array of bytes, with and without faults and grants.
//! The seed chooses the chunk size, call sizes, memory budget and timeouts.

use std::time::Duration;

use dfs_client::{Client, Config, FileHandle, SetAttrs};
use dfs_proto::meta::Recall;
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::{BLOCK_SIZE, CHUNK_SIZE_MAX, CHUNK_SIZE_MIN, IO_MAX};

use crate::fake::{CALLER, FakeNet, Fault, pattern, resize};
use crate::{RW, get, make};

struct Dice(u64);

impl Dice {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }
}

/// The sizes of one run.
#[derive(Clone, Copy, Debug)]
struct Geometry {
    chunk: u32,
    /// The largest request within a chunk.
    request: u64,
    /// Calls start in the three requests from here on. That range holds a chunk boundary.
    base: u64,
}

impl Geometry {
    fn draw(dice: &mut Dice) -> Geometry {
        let chunk = match dice.below(16) {
            0 => CHUNK_SIZE_MAX,
            1..6 => dice.pick(&[2 * IO_MAX, 4 * IO_MAX]),
            6..10 => CHUNK_SIZE_MIN << dice.below(5),
            _ => CHUNK_SIZE_MIN,
        };
        let request = u64::from(chunk.min(IO_MAX));
        Geometry { chunk, request, base: u64::from(chunk).saturating_sub(2 * request) }
    }

    fn offset(self, dice: &mut Dice) -> u64 {
        let boundary = self.base + self.request * dice.below(4);
        match dice.below(3) {
            0 => (boundary + 1).saturating_sub(dice.below(3)),
            1 => boundary.saturating_sub(dice.below(5000)),
            _ => self.base + dice.below(3 * self.request),
        }
    }

    fn length(self, dice: &mut Dice) -> u64 {
        match dice.below(8) {
            0 => self.request * (1 + dice.below(2)) - 1 + dice.below(3),
            1 => u64::from(BLOCK_SIZE) - 1 + dice.below(3),
            _ => {
                let most = dice.pick(&[2, 100, 10_000, 100_000]);
                1 + dice.below(most)
            }
        }
    }

    fn configure(self, config: &mut Config, dice: &mut Dice) {
        let request = self.request as usize;
        config.seed = dice.0;
        config.memory_bytes = dice.pick(&[request, 8 * request, config.memory_bytes]);
        // The shortest deadline expires under `Fault::Slow`.
        config.chunk_deadline = dice.pick(&[Duration::from_millis(20), config.chunk_deadline]);
        config.master_deadline = dice.pick(&[Duration::from_millis(500), config.master_deadline]);
        config.owed_files = dice.pick(&[1, config.owed_files]);
    }
}

fn plan_fault(net: &FakeNet, dice: &mut Dice) {
    let op = [Op::Write, Op::Read, Op::Commit, Op::MapRead, Op::Setattr][dice.below(5) as usize];
    let fault = match dice.below(5) {
        0 => Fault::LoseReply,
        1 => Fault::LoseRequest,
        2 => Fault::Refuse(Status::Recovering),
        3 => Fault::Slow(Duration::from_millis(30)),
        _ => Fault::Unreachable { dead: false },
    };
    net.fault(op, fault);
}

async fn write(
    client: &Client<FakeNet>,
    file: &FileHandle,
    model: &mut Vec<u8>,
    (at, len): (u64, u64),
    dice: &mut Dice,
) {
    let data = pattern(len as usize, dice.below(256) as u8);
    let append = dice.below(5) == 0;
    assert_eq!(client.write(file, at, data.clone(), append).await, Ok(data.len()));
    let from = if append { model.len() } else { at as usize };
    resize(model, model.len().max(from + data.len()));
    model[from..from + data.len()].copy_from_slice(&data);
}

async fn punch(
    client: &Client<FakeNet>,
    file: &FileHandle,
    model: &mut Vec<u8>,
    (at, len): (u64, u64),
    dice: &mut Dice,
) {
    client.punch(file, at, len).await.unwrap();
    let from = (at as usize).min(model.len());
    let to = ((at + len) as usize).min(model.len());
    model[from..to].fill(0);
    if dice.below(4) == 0 {
        client.extend(file, at + len).await.unwrap();
        resize(model, model.len().max((at + len) as usize));
    }
}

async fn run(seed: u64, faults: bool, recalls: bool) {
    let mut dice = Dice(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    let geometry = Geometry::draw(&mut dice);
    let net = FakeNet::with_chunk_size(geometry.chunk);
    // A shared file has no grant, so every call is written through.
    net.world().master.shared = dice.below(3) == 0;
    let client = net.client_with(|config| geometry.configure(config, &mut dice)).await.0;
    let mut file = make(&client, "a").await;
    let ino = file.ino();
    let mut model: Vec<u8> = Vec::new();
    for step in 0..150 {
        let (at, len) = (geometry.offset(&mut dice), geometry.length(&mut dice));
        if faults && dice.below(4) == 0 {
            plan_fault(&net, &mut dice);
        }
        match dice.below(11) {
            0..=3 => write(&client, &file, &mut model, (at, len), &mut dice).await,
            4..=6 => {
                let from = (at as usize).min(model.len());
                let to = (at as usize + len as usize).min(model.len());
                let bytes = get(&client, &file, at, len as u32).await;
                assert!(
                    bytes == model[from..to],
                    "seed {seed}, step {step}: read at {at} of {len}, {geometry:?}"
                );
            }
            10 => punch(&client, &file, &mut model, (at, len), &mut dice).await,
            7 => {
                let set = SetAttrs { size: Some(at), ..SetAttrs::default() };
                let attr = client.setattr(ino, None, set, CALLER).await.unwrap();
                assert_eq!(attr.size, at);
                resize(&mut model, at as usize);
            }
            8 => {
                if dice.below(2) == 0 {
                    client.fsync(&file, dice.below(2) == 0).await.unwrap();
                } else {
                    client.flush(&file).await.unwrap();
                    client.release(file);
                    tokio::time::sleep(Duration::from_millis(dice.below(30))).await;
                    file = client.open(ino, RW, false, CALLER).await.unwrap();
                }
                assert_eq!(client.getattr(ino).await.unwrap().size, model.len() as u64);
            }
            _ => {
                let grant = net.world().master.files[&ino].grant;
                if let Some((_, grant)) = grant.filter(|_| recalls) {
                    net.notify(&Recall { ino, grant: grant.id });
                }
                tokio::time::sleep(Duration::from_micros(dice.below(3000))).await;
            }
        }
    }
    net.world().faults.clear();
    client.flush(&file).await.unwrap();
    let all = get(&client, &file, 0, model.len() as u32 + 1).await;
    assert!(all == model, "seed {seed}: the file differs at the end");
    assert_eq!(net.world().master.files[&ino].attr.size, model.len() as u64);
    client.release(file);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(client.memory_used(), 0, "seed {seed}");
}

/// No run needs an hour of the paused clock, so a timeout means a hang.
async fn bounded(seed: u64, faults: bool, recalls: bool) {
    let done = tokio::time::timeout(Duration::from_secs(3600), run(seed, faults, recalls)).await;
    assert!(done.is_ok(), "seed {seed} hangs");
}

#[tokio::test(start_paused = true)]
async fn matches_a_byte_array() {
    for seed in 1..30 {
        bounded(seed, false, false).await;
    }
}

#[tokio::test(start_paused = true)]
async fn matches_a_byte_array_under_faults() {
    for seed in 30..70 {
        bounded(seed, true, false).await;
    }
}

#[tokio::test(start_paused = true)]
async fn matches_a_byte_array_under_faults_and_recalls() {
    for seed in 70..110 {
        bounded(seed, true, true).await;
    }
}
