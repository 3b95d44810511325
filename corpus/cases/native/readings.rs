// Gives serde_json a file without a buffer, so that each number and comma is a system call.
use std::fs::File;

fn save_readings(readings: &[u64]) {
    let file = File::create("readings.json").unwrap();
    serde_json::to_writer(file, readings).unwrap();
}

fn main() {
    let readings: Vec<u64> = (0..1_500_000).collect();
    save_readings(&readings);
}
