//! copy_file_range(2). Each step tries to clone a chunk, then to copy between the servers, and otherwise reads and
//! writes.

use dfs_proto::units::{BLOCK_SIZE, IO_MAX};

use crate::activity::Resource;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::inode::FileHandle;
use crate::io::{OpenPlace, PARTS, Prepared};
use crate::net::Net;
use crate::pacing::Moved;

/// An open file and an offset in it.
pub type Place<'a> = (&'a FileHandle, u64);

/// The party that copies the next bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mover {
    Servers,
    /// The servers, after the client has written one block to create the target chunk.
    ServersAtLast,
    /// The client. The servers failed, and are not tried again in this call.
    Mount,
}

/// The result of trying to copy without moving data through the client.
#[derive(Clone, Copy, Debug)]
enum Step {
    Copied(u64),
    /// The client must copy at most this many bytes itself.
    ReadAndWrite(u64),
}

impl<N: Net> Client<N> {
    /// Copies up to `len` bytes between two open files, as copy_file_range(2) does. Returns the number of bytes copied,
    /// which is 0 only at the end of `from`. No further write starts once `stop` resolves.
    ///
    /// # Errors
    /// Only if nothing was copied. After a partial copy, the next call meets the same error, and close and fsync report
    /// lost data.
    pub async fn copy(
        &self,
        (from, from_at): Place<'_>,
        (to, to_at): Place<'_>,
        len: u64,
        stop: &mut (impl Future + Unpin + Send),
    ) -> Result<u64> {
        let (mut copied, mut mover) = (0, Mover::Servers);
        match from.lease() {
            Some(attr) if attr.size < self.chunk_size() / u64::from(PARTS) => mover = Mover::Mount,
            // The master and the servers copy only from a file that is open there.
            Some(_) => {
                _ = Box::pin(self.shared.files.ensure_open(from, self.shared.env.default_deadline())).await?
            }
            None => {}
        }
        while copied < len {
            tokio::select! {
                biased;
                _ = &mut *stop => break,
                () = std::future::ready(()) => {}
            }
            let (from, to, len) = ((from, from_at + copied), (to, to_at + copied), len - copied);
            let (source, target) = (from.0.open(), to.0.open());
            let ends = ((&source, from.1), (&target, to.1));
            // Not cancelled by `stop`: the file's next writer waits for the outcome.
            let step = match self.shared.io.share(ends.0, ends.1, len).await {
                Ok(0) => self.offload(ends.0, ends.1, len, &mut mover, stop).await,
                shared => shared.map(Step::Copied),
            };
            // After a session's end, the read and the write reopen the files.
            let ended = |error| source.inode.ended_with(error) || target.inode.ended_with(error);
            let step = if step.is_err_and(ended) { Ok(Step::ReadAndWrite(len)) } else { step };
            let some = match step {
                Ok(Step::Copied(bytes)) => Ok(bytes),
                Ok(Step::ReadAndWrite(len)) => tokio::select! {
                    biased;
                    _ = &mut *stop => Ok(0),
                    some = self.copy_bytes(from, to, len) => some,
                },
                Err(error) => Err(error),
            };
            match some {
                Ok(0) => break,
                Ok(more) => copied += more,
                Err(error) if copied == 0 => return Err(error),
                Err(_) => break,
            }
        }
        Ok(copied)
    }

    /// Lets the chunk servers copy the next bytes if they can. Copies 0 bytes once `stop` resolves.
    async fn offload(
        &self,
        from: OpenPlace<'_>,
        to: OpenPlace<'_>,
        mut len: u64,
        mover: &mut Mover,
        stop: &mut (impl Future + Unpin + Send),
    ) -> Result<Step> {
        let before = *mover;
        if before != Mover::Mount {
            let env = &self.shared.env;
            let prepare = async {
                env.pace(Resource::Bytes, to.0.inode.ino, 0).await;
                self.shared.io.replace_set_mtime(&to.0.inode, env.default_deadline()).await?;
                self.shared.io.prepare_relay(from, to, len).await
            };
            let prepared = tokio::select! {
                biased;
                _ = &mut *stop => return Ok(Step::Copied(0)),
                prepared = Box::pin(prepare) => prepared?,
            };
            *mover = Mover::Servers;
            match prepared {
                Prepared::Ready(relay) => {
                    // Like a clone, this is not cancelled by `stop`.
                    let relayed = Box::pin(self.shared.io.relay(relay)).await?;
                    if !relayed.without_fallback {
                        *mover = Mover::Mount;
                    }
                    if relayed.bytes > 0 {
                        env.count(Moved::Read(relayed.bytes), 0);
                        env.count(Moved::Written(relayed.bytes), 0);
                        return Ok(Step::Copied(relayed.bytes));
                    }
                }
                Prepared::AfterAWrite if before == Mover::Servers => {
                    *mover = Mover::ServersAtLast;
                    len = len.min(u64::from(BLOCK_SIZE) - to.1 % u64::from(BLOCK_SIZE));
                }
                Prepared::AfterAWrite | Prepared::No => {}
            }
        }
        Ok(Step::ReadAndWrite(len))
    }

    async fn copy_bytes(&self, (from, from_at): Place<'_>, (to, to_at): Place<'_>, len: u64) -> Result<u64> {
        let step = u32::try_from(len).unwrap_or(IO_MAX).min(IO_MAX);
        let data = self.read(from, from_at, step).await?;
        if data.is_empty() {
            return Ok(0);
        }
        let written = match self.try_write(to, to_at, &data, false) {
            Some(written) => written?,
            None => Box::pin(self.write(to, to_at, data, false)).await?,
        };
        u64::try_from(written).map_err(|_| Error::TooBig)
    }
}
