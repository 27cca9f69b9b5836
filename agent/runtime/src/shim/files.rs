//! A container's secrets and configs, stored on a tmpfs that only its shim and the container can
//! see.
//!
//! The agent writes them to the shim's standard input, so they never appear on disk or in
//! arguments.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::Path;

use nix::mount::{MsFlags, mount};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};

use super::error::{ShimError, cannot};
use crate::ContainerFile;

/// A secret or config as the agent sends it to the shim, which uses the file's index in the list as
/// its name.
#[derive(Serialize, Deserialize)]
struct WireFile<'a> {
    uid: u32,
    gid: u32,
    mode: u32,
    #[serde(borrow)]
    data: &'a [u8],
}

/// Sends the secrets and configs to the shim, as a `Vec<WireFile>` in postcard format.
///
/// Only the headers go through serde, which would copy the file contents one byte at a time.
pub(crate) async fn send(
    files: &[ContainerFile],
    out: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let count = postcard::to_vec(&files.len()).expect("serialising an integer cannot fail");
    out.write_all(&count).await?;
    for file in files {
        let header = (file.uid, file.gid, file.mode, file.data.len());
        let header = postcard::to_vec(&header).expect("integers");
        out.write_all(&header).await?;
        out.write_all(&file.data).await?;
    }
    Ok(())
}

/// Reads the secrets and configs from standard input, and stores them in a new tmpfs at `target`.
pub(crate) fn receive(target: &Path) -> Result<(), ShimError> {
    let failed = cannot("write secrets and configs");
    let mut sent = Vec::new();
    io::stdin().lock().read_to_end(&mut sent).map_err(failed)?;
    let files: Vec<WireFile<'_>> =
        postcard::from_bytes(&sent).map_err(|err| failed(io::Error::other(err)))?;
    write(target, &files).map_err(failed)
}

/// Returns the size of a tmpfs for files of these lengths. The kernel counts whole pages, which have
/// 16 KiB on a Raspberry Pi 5. Each file and the directory get one spare page.
pub(crate) fn tmpfs_size(lengths: impl Iterator<Item = usize>, page: usize) -> usize {
    let pages = lengths.map(|length| length.div_ceil(page) + 1);
    (pages.sum::<usize>() + 1) * page
}

/// Mounts a tmpfs of `size` bytes that only root can access.
pub(crate) fn mount_tmpfs(target: &Path, size: usize) -> io::Result<()> {
    fs::create_dir_all(target)?;
    let plain = format!("mode=700,size={size}");
    // Do not set `noexec`, because a config may be a script that the container runs.
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let make = |options: &str| mount(Some("tmpfs"), target, Some("tmpfs"), flags, Some(options));
    // Kernels before 6.4 lack `noswap` and may swap the files out.
    make(&format!("{plain},noswap")).or_else(|_| make(&plain))?;
    Ok(())
}

fn write(target: &Path, files: &[WireFile<'_>]) -> io::Result<()> {
    let lengths = files.iter().map(|file| file.data.len());
    mount_tmpfs(target, tmpfs_size(lengths, rustix::param::page_size()))?;
    for (number, sent) in files.iter().enumerate() {
        let mut file = File::create_new(target.join(number.to_string()))?;
        file.write_all(sent.data)?;
        fchown(&file, Some(sent.uid), Some(sent.gid))?;
        file.set_permissions(Permissions::from_mode(sent.mode))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use super::*;

    /// A writer that records its bytes and the address of each source buffer.
    #[derive(Default)]
    struct Recorder {
        bytes: Vec<u8>,
        sources: Vec<usize>,
    }

    impl AsyncWrite for Recorder {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buf: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.bytes.extend_from_slice(buf);
            self.sources.push(buf.as_ptr().addr());
            Poll::Ready(Ok(buf.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[test]
    fn every_file_has_its_own_pages_at_any_page_size() {
        for page in [4 << 10, 16 << 10, 64 << 10] {
            assert!(tmpfs_size([1, 1, 1].into_iter(), page) >= 3 * page);
            assert!(tmpfs_size([page + 1; 5].into_iter(), page) >= 10 * page);
        }
    }

    #[tokio::test]
    async fn files_are_sent_in_the_shims_format_without_a_copy() {
        let files = [0, 1, 128, 20_000].map(|size: usize| ContainerFile {
            target: String::new(),
            uid: 70_000,
            gid: 1,
            mode: 0o444,
            data: vec![0xff_u8; size].into(),
        });
        let mut out = Recorder::default();
        send(&files, &mut out).await.unwrap();
        let expected = files.iter().map(|file| WireFile {
            uid: file.uid,
            gid: file.gid,
            mode: file.mode,
            data: &file.data,
        });
        let expected: Vec<WireFile<'_>> = expected.collect();
        assert_eq!(out.bytes, postcard::to_vec(&expected).unwrap());
        for file in &files[1..] {
            assert!(out.sources.contains(&file.data.as_ptr().addr()), "{file:?}");
        }
    }
}
