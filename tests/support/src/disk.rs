//! A small disk that tests can fill: a tmpfs, or an ext4 image on a loop device. The image also simulates power cuts
//! and I/O errors.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A Python script that calls `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`. As in a power cut, neither the
/// page cache nor the file system's journal reaches the disk afterwards. Rust would need `unsafe` for this call.
const POWER_CUT_SCRIPT: &str = "import fcntl, os, struct, sys
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587d, struct.pack('I', 2))";

/// A Python script that limits the size of a loop device, so that I/O beyond the limit fails. 0 removes the limit.
const SIZE_LIMIT_SCRIPT: &str = "import fcntl, struct, sys
with open(sys.argv[1]) as loop:
    status = bytearray(fcntl.ioctl(loop, 0x4c05, bytes(232)))
    struct.pack_into('Q', status, 32, int(sys.argv[2]))
    fcntl.ioctl(loop, 0x4c04, bytes(status))";

/// A mounted file system, which is unmounted on drop. Drop it before the directory that contains the mount point.
#[derive(Debug)]
pub struct Disk {
    mount_point: PathBuf,
    /// The image file; `None` for a tmpfs.
    image: Option<PathBuf>,
    options: String,
}

impl Disk {
    /// Mounts an ext4 file system in a new image of this size at `mount_point`. Returns the reason if that is not
    /// possible.
    pub fn ext4(mount_point: &Path, image: PathBuf, mebibytes: u64, options: &str) -> Result<Self, String> {
        let created = File::create(&image).and_then(|file| file.set_len(mebibytes << 20));
        created.map_err(|error| error.to_string())?;
        // No blocks are reserved for root, so the disk can be full for this process too. All metadata is placed at the
        // start, so that I/O errors can be limited to file data.
        run("mkfs.ext4", &["-q", "-F", "-m", "0", "-E", "packed_meta_blocks=1", &path_string(&image)])?;
        run("python3", &["-c", "import fcntl"])?;
        let disk = Self { mount_point: mount_point.into(), image: Some(image), options: options.into() };
        disk.mount()?;
        Ok(disk)
    }

    /// Mounts a tmpfs of this size.
    pub fn tmpfs(mount_point: &Path, mebibytes: u64) -> Result<Self, String> {
        let disk = Self { mount_point: mount_point.into(), image: None, options: format!("size={mebibytes}m") };
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> Result<(), String> {
        fs::create_dir_all(&self.mount_point).map_err(|error| error.to_string())?;
        match &self.image {
            Some(image) => run(
                "mount",
                &["-o", &format!("loop,{}", self.options), &path_string(image), &path_string(&self.mount_point)],
            ),
            None => {
                run("mount", &["-t", "tmpfs", "-o", &self.options, "nightjar-test", &path_string(&self.mount_point)])
            }
        }
    }

    /// Simulates a power cut, which loses all unsynced data.
    pub fn cut(&self) {
        run("python3", &["-c", POWER_CUT_SCRIPT, &path_string(&self.mount_point)]).expect("shut the file system down");
    }

    /// Mounts the disk again after a power cut. No process may have a file open on it.
    pub fn power_on(&self) {
        run("umount", &[&path_string(&self.mount_point)]).expect("unmount after the cut");
        // A mount namespace that was created in the meantime still holds the shut-down file system. Mounting the same
        // image would return that one.
        let image = path_string(self.image.as_ref().expect("a tmpfs has no power"));
        if !run_for_output("losetup", &["-j", &image]).expect("the loop devices").is_empty() {
            let copy = format!("{image}.copy");
            run("cp", &["--sparse=always", &image, &copy]).expect("copy the image");
            fs::rename(copy, image).expect("replace the image");
        }
        self.mount().expect("mount after the cut");
    }

    /// Makes I/O fail from this offset of the file to the end of the disk. Writers get the error when they sync.
    /// Returns false if no block is allocated for the offset yet.
    pub fn fail_after_offset(&self, file: &Path, offset: u64) -> bool {
        let extents = run_for_output("filefrag", &["-e", "-b1", &path_string(file)]).expect("where the file lies");
        let disk_offset = extents.lines().filter(|line| line.contains("..")).find_map(|line| {
            let words = line.split(|c: char| !c.is_ascii_digit()).filter_map(|word| word.parse::<u64>().ok());
            match words.collect::<Vec<_>>()[..] {
                [_, first, last, disk_offset, _, _, ..] if (first..=last).contains(&offset) => {
                    Some(disk_offset + offset - first)
                }
                _ => None,
            }
        });
        disk_offset.map(|disk_offset| self.set_size_limit(disk_offset / 4096 * 4096)).is_some()
    }

    /// Stops injecting I/O errors.
    pub fn repair(&self) {
        self.set_size_limit(0);
    }

    fn set_size_limit(&self, bytes: u64) {
        let image = path_string(self.image.as_ref().expect("a tmpfs does not fail"));
        let device = run_for_output("losetup", &["-n", "-O", "NAME", "-j", &image]).expect("the loop device");
        run("python3", &["-c", SIZE_LIMIT_SCRIPT, device.trim(), &bytes.to_string()]).expect("limit the loop device");
    }

    /// Freezes the file system: every write blocks.
    pub fn hang(&self) {
        run("fsfreeze", &["-f", &path_string(&self.mount_point)]).expect("freeze the file system");
    }

    /// Unfreezes the file system, so blocked writes continue.
    pub fn resume(&self) {
        run("fsfreeze", &["-u", &path_string(&self.mount_point)]).expect("thaw the file system");
    }

    /// Fills all free space with a ballast file, including space that was freed since the last call.
    pub fn fill(&self) {
        let mut ballast = File::options().create(true).append(true).open(self.ballast_path()).expect("ballast file");
        for size in [1 << 20, 64 << 10, 4 << 10, 512] {
            let block = vec![0xbb; size];
            while ballast.write_all(&block).is_ok() && ballast.sync_data().is_ok() {}
        }
    }

    /// Removes the file with which [`Self::fill`] has filled the disk.
    pub fn release(&self) {
        fs::remove_file(self.ballast_path()).expect("remove the ballast");
    }

    fn ballast_path(&self) -> PathBuf {
        self.mount_point.join("ballast")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // A process that waits for a frozen disk cannot be killed.
            let _ = run("fsfreeze", &["-u", &path_string(&self.mount_point)]);
        }
        // Unmount lazily, because the broker may still have files open after a failed test.
        if let Err(error) = run("umount", &["-l", &path_string(&self.mount_point)]) {
            println!("{} stays mounted: {error}", self.mount_point.display());
        }
        if let (true, Some(image)) = (std::thread::panicking(), &self.image) {
            let kept = std::env::temp_dir().join(format!("nightjar-power-{}.img", std::process::id()));
            let copied = run("cp", &["--sparse=always", &path_string(image), &path_string(&kept)]);
            println!("the image of the failed test: {} {copied:?}", kept.display());
        }
    }
}

fn path_string(path: &Path) -> String {
    path.to_str().expect("a temporary path is UTF-8").to_owned()
}

fn run(program: &str, args: &[&str]) -> Result<(), String> {
    run_for_output(program, args).map(drop)
}

fn run_for_output(program: &str, args: &[&str]) -> Result<String, String> {
    let output = Command::new(program).args(args).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim()))
}
