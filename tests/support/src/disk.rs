//! A small disk for a broker: an ext4 image on a loop device, whose power can be cut and which can fail to write, or a tmpfs.
//! Both can be filled.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`: nothing reaches the disk any more, neither from the page
/// cache nor from the file system's journal, as in a power cut. Rust would need `unsafe` for the call, so Python makes
/// it.
const CUT: &str = "import fcntl, os, struct, sys
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587d, struct.pack('I', 2))";

/// Sets the size of a loop device: what lies behind it cannot be written. 0 is its whole image.
const LIMIT: &str = "import fcntl, struct, sys
with open(sys.argv[1]) as loop:
    status = bytearray(fcntl.ioctl(loop, 0x4c05, bytes(232)))
    struct.pack_into('Q', status, 32, int(sys.argv[2]))
    fcntl.ioctl(loop, 0x4c04, bytes(status))";

/// A mounted file system. Unmounted when dropped; must be dropped before the folder that it is mounted in.
#[derive(Debug)]
pub struct Disk {
    at: PathBuf,
    /// None for a tmpfs.
    image: Option<PathBuf>,
    options: String,
}

impl Disk {
    /// Mounts an ext4 file system in a new image of this size at `at`. Returns the reason if that is not possible.
    pub fn ext4(at: &Path, image: PathBuf, mebibytes: u64, options: &str) -> Result<Self, String> {
        let made = File::create(&image).and_then(|file| file.set_len(mebibytes << 20));
        made.map_err(|error| error.to_string())?;
        // No blocks are reserved for root, so the disk is full for this process too. What the file system needs itself lies at
        // the beginning, so that the rest can fail.
        run("mkfs.ext4", &["-q", "-F", "-m", "0", "-E", "packed_meta_blocks=1", &text(&image)])?;
        run("python3", &["-c", "import fcntl"])?;
        let disk = Self { at: at.into(), image: Some(image), options: options.into() };
        disk.mount()?;
        Ok(disk)
    }

    /// A tmpfs of this size.
    pub fn tmpfs(at: &Path, mebibytes: u64) -> Result<Self, String> {
        let disk = Self { at: at.into(), image: None, options: format!("size={mebibytes}m") };
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> Result<(), String> {
        fs::create_dir_all(&self.at).map_err(|error| error.to_string())?;
        match &self.image {
            Some(image) => run("mount", &["-o", &format!("loop,{}", self.options), &text(image), &text(&self.at)]),
            None => run("mount", &["-t", "tmpfs", "-o", &self.options, "nightjar-test", &text(&self.at)]),
        }
    }

    /// Cuts the power.
    pub fn cut(&self) {
        run("python3", &["-c", CUT, &text(&self.at)]).expect("shut the file system down");
    }

    /// Mounts the disk again after a power cut. No process may have a file open on it.
    pub fn power_on(&self) {
        run("umount", &[&text(&self.at)]).expect("unmount after the cut");
        // Whoever has made a mount namespace meanwhile still has the dead file system, and mounting its image would return that.
        let image = text(self.image.as_ref().expect("a tmpfs has no power"));
        if !output("losetup", &["-j", &image]).expect("the loop devices").is_empty() {
            let copy = format!("{image}.copy");
            run("cp", &["--sparse=always", &image, &copy]).expect("copy the image");
            fs::rename(copy, image).expect("replace the image");
        }
        self.mount().expect("mount after the cut");
    }

    /// From now on the disk cannot read or write what lies behind this byte of a file, nor what follows it on the disk.
    /// Writers learn of it when they sync. Returns false if the file has no place for the byte yet.
    pub fn fail_behind(&self, file: &Path, offset: u64) -> bool {
        let extents = output("filefrag", &["-e", "-b1", &text(file)]).expect("where the file lies");
        let place = extents.lines().filter(|line| line.contains("..")).find_map(|line| {
            let words = line.split(|c: char| !c.is_ascii_digit()).filter_map(|word| word.parse::<u64>().ok());
            match words.collect::<Vec<_>>()[..] {
                [_, first, last, place, _, _, ..] if (first..=last).contains(&offset) => Some(place + offset - first),
                _ => None,
            }
        });
        place.map(|place| self.limit(place / 4096 * 4096)).is_some()
    }

    /// The disk writes everything again.
    pub fn mend(&self) {
        self.limit(0);
    }

    fn limit(&self, bytes: u64) {
        let image = text(self.image.as_ref().expect("a tmpfs does not fail"));
        let device = output("losetup", &["-n", "-O", "NAME", "-j", &image]).expect("the loop device");
        run("python3", &["-c", LIMIT, device.trim(), &bytes.to_string()]).expect("limit the loop device");
    }

    /// Freezes the file system: every write blocks.
    pub fn hang(&self) {
        run("fsfreeze", &["-f", &text(&self.at)]).expect("freeze the file system");
    }

    /// Unfreezes the file system, so blocked writes continue.
    pub fn resume(&self) {
        run("fsfreeze", &["-u", &text(&self.at)]).expect("thaw the file system");
    }

    /// Uses up all free space, including what was freed since the last time.
    pub fn fill(&self) {
        let mut ballast = File::options().create(true).append(true).open(self.ballast()).expect("ballast file");
        for size in [1 << 20, 64 << 10, 4 << 10, 512] {
            let block = vec![0xbb; size];
            while ballast.write_all(&block).is_ok() && ballast.sync_data().is_ok() {}
        }
    }

    /// Removes the ballast.
    pub fn release(&self) {
        fs::remove_file(self.ballast()).expect("remove the ballast");
    }

    fn ballast(&self) -> PathBuf {
        self.at.join("ballast")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // A process that waits for a frozen disk cannot be killed.
            let _ = run("fsfreeze", &["-u", &text(&self.at)]);
        }
        // Lazily, since the broker may still have files open after a failed test.
        if let Err(error) = run("umount", &["-l", &text(&self.at)]) {
            println!("{} stays mounted: {error}", self.at.display());
        }
        if let (true, Some(image)) = (std::thread::panicking(), &self.image) {
            let kept = std::env::temp_dir().join(format!("nightjar-power-{}.img", std::process::id()));
            let copied = run("cp", &["--sparse=always", &text(image), &text(&kept)]);
            println!("the image of the failed test: {} {copied:?}", kept.display());
        }
    }
}

fn text(path: &Path) -> String {
    path.to_str().expect("a temporary path is UTF-8").to_owned()
}

fn run(program: &str, args: &[&str]) -> Result<(), String> {
    output(program, args).map(drop)
}

fn output(program: &str, args: &[&str]) -> Result<String, String> {
    let output = Command::new(program).args(args).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim()))
}
