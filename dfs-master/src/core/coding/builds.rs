//! Composes the `BuildChunk` requests of jobs and of copy-on-write.

use dfs_proto::chunk::Member;
use dfs_proto::coding::FragmentOf;
use dfs_proto::control::{ActiveConfig, BuildChunk, BuildSource, BuildTarget, FRAGMENT_VERSION, Product};
use dfs_proto::ids::{ChunkId, Seq};
use dfs_proto::note::FileNote;
use dfs_proto::status::Status;

use super::jobs::{Build, Job, Kind, Piece};
use crate::core::Core;
use crate::core::replication::fragments::fragment_config;
use crate::core::state::chunks::{ChunkMeta, Fragment};

/// The sequence number of every built replica. The members of a chunk must agree on it before its next write.
const BUILT_SEQ: Seq = Seq(1);

impl Core {
    /// Returns the pieces from which the chunk can be read now: its stripe, or else its replicas.
    pub(super) fn source_of(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        kind: Kind,
    ) -> Result<BuildSource, Status> {
        if let Some(stripe) = meta.layout.stripe() {
            let health = self.replicas().health(chunk, meta, stripe);
            let has_replica = health.replicas.iter().any(|state| state.is_serving());
            // A replica is the better source than a stripe that depends on corrupt fragments.
            let is_intact = health.fragments.iter().filter(|state| state.is_serving()).count()
                >= stripe.shape.code.data.into();
            if is_intact || (!has_replica && (health.is_decodable() || kind == Kind::Salvage)) {
                let source =
                    |(fragment, state): (&Option<Fragment>, _)| Some((fragment.as_ref()?.id, state?));
                let members = health.fragments.iter().map(|state| state.member());
                let fragments = stripe.fragments.iter().zip(members).map(source).collect();
                return Ok(BuildSource::Stripe { shape: stripe.shape, digest: meta.digest, fragments });
            }
        }
        let replicas = meta.layout.replicas().iter().enumerate();
        let members: Vec<Member> = replicas
            .filter_map(|(at, server)| self.replicas().piece_state(chunk, meta, at, server).member())
            .collect();
        if members.is_empty() {
            return Err(Status::NoSource);
        }
        Ok(BuildSource::Replicas { chunk, version: meta.version, members })
    }

    /// Returns the job's new stripe, with the fragments that pass `is_used`.
    fn built_stripe(&self, job: &Job, is_used: impl Fn(u8) -> bool) -> BuildSource {
        let source = |build: &Build| match build.piece {
            Piece::Fragment(number) => {
                Some(self.member_of(build).ok().filter(|_| is_used(number)).map(|member| (build.id, member)))
            }
            Piece::Replica | Piece::Check => None,
        };
        let fragments = job.builds.iter().filter_map(source).collect();
        BuildSource::Stripe { shape: job.shape, digest: job.basis.digest, fragments }
    }

    fn member_of(&self, build: &Build) -> Result<Member, Status> {
        let boot = self.cluster.servers().get(build.server).and_then(|live| live.boot);
        Ok(Member { server: build.server, boot: boot.ok_or(Status::Disconnected)? })
    }

    pub(super) fn build_request(
        &mut self,
        job: &Job,
        build: &Build,
        meta: &ChunkMeta,
    ) -> Result<BuildChunk, Status> {
        let (chunk, shape, member) = (job.basis.chunk, job.shape, self.member_of(build)?);
        let whole = Product::Blocks { first: 0, count: shape.blocks };
        let salvages = job.kind == Kind::Salvage;
        let (source, product, digest, to) = match build.piece {
            // Without the first m data fragments, the decoding needs all parity.
            Piece::Check => {
                (self.built_stripe(job, |number| number >= shape.code.parity), whole, Some(meta.digest), None)
            }
            Piece::Replica => {
                let config = ActiveConfig {
                    members: vec![member],
                    ..self.replicas().active_config(chunk, meta, Vec::new(), BUILT_SEQ)
                };
                let to =
                    BuildTarget { config, note: self.note_of(meta.header_slot().ino, meta), serves: false };
                (self.source_of(chunk, meta, job.kind)?, whole, (!salvages).then_some(meta.digest), Some(to))
            }
            Piece::Fragment(number) => {
                let (source, product, digest) = self.fragment_recipe(job, number, meta)?;
                let identity =
                    FragmentOf { chunk, open_num: meta.open_num, digest: meta.digest, shape, number };
                let note = self.note_of(meta.ino, meta).map(|note| note.for_fragment(identity));
                let size_epoch = note.as_ref().map(|note| note.epoch).unwrap_or_default();
                let config = fragment_config(build.id, member, (meta.ino, meta.index), size_epoch);
                (source, product, digest, Some(BuildTarget { config, note, serves: true }))
            }
        };
        let is_urgent = matches!(job.kind, Kind::Repair | Kind::Raise);
        Ok(BuildChunk { term: self.term(), source, product, digest, to, is_urgent, salvages })
    }

    /// Returns a file's back-reference. A chunk that only snapshots have gets one without a path.
    fn note_of(&mut self, ino: dfs_proto::ids::Ino, meta: &ChunkMeta) -> Option<FileNote> {
        let (size, chunk_size) = (self.state.ns.largest_size(meta.ino), self.state.ns.chunk_size());
        self.replication
            .backref_of(&self.state, ino)
            .or_else(|| Some(FileNote::new(b"", size, Default::default(), chunk_size)))
    }

    /// Returns how a fragment is built, and its digest if it replaces a known one.
    fn fragment_recipe(
        &self,
        job: &Job,
        number: u8,
        meta: &ChunkMeta,
    ) -> Result<(BuildSource, Product, Option<u128>), Status> {
        let (chunk, shape) = (job.basis.chunk, job.shape);
        let replaced = meta.layout.stripe().filter(|_| job.kind != Kind::Encode);
        let old = replaced.and_then(|stripe| stripe.fragments[usize::from(number)]);
        let digest = old.map(|old| old.digest);
        if let Some(old) = old.filter(|_| job.kind == Kind::Move)
            && let Some(member) = self.replicas().piece_state(old.id, meta, 0, old.server).member()
        {
            let source =
                BuildSource::Replicas { chunk: old.id, version: FRAGMENT_VERSION, members: vec![member] };
            return Ok((source, Product::Blocks { first: 0, count: shape.fragment_blocks(number) }, digest));
        }
        if number < shape.code.data {
            let (first, count) = shape.blocks_of(number);
            return Ok((self.source_of(chunk, meta, job.kind)?, Product::Blocks { first, count }, digest));
        }
        let source = match job.kind {
            Kind::Encode => self.built_stripe(job, |number| number < shape.code.data),
            _ => self.source_of(chunk, meta, job.kind)?,
        };
        Ok((source, Product::Parity(number), digest))
    }

    /// Returns the request that builds a private copy of a coded chunk.
    ///
    /// # Errors
    /// `NoSource` while too few of its pieces serve.
    pub(crate) fn copy_request(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        config: ActiveConfig,
        note: Option<FileNote>,
    ) -> Result<BuildChunk, Status> {
        let count = meta.layout.stripe().ok_or(Status::NoSource)?.shape.blocks;
        Ok(BuildChunk {
            term: self.term(),
            source: self.source_of(chunk, meta, Kind::Decode)?,
            product: Product::Blocks { first: 0, count },
            digest: Some(meta.digest),
            to: Some(BuildTarget { config, note, serves: true }),
            is_urgent: true,
            salvages: false,
        })
    }
}
