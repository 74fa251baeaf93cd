//! Capabilities that are bound to a principal.

use dfs_proto::chunk::ReadRequest;
use dfs_proto::ids::PrincipalId;
use dfs_proto::status::Status;

use super::bench::{Bench, key, num, read_of, sealed};
use crate::core::ReadStart;

const HOLDER: PrincipalId = PrincipalId(5);

#[test]
fn bound_capability_serves_only_its_holder_and_an_unbound_one_everybody() {
    let mut bench = Bench::new(1);
    bench.create(&[1]);
    let (plain, now) = (sealed(bench.cap(1, 1)), bench.now);
    let bound = key().bind(&plain, HOLDER);
    let core = &mut bench.nodes.get_mut(&num(1)).unwrap().core;
    // Not `Bench::read`, which would recompute the capability's MAC.
    let mut read = |capability, caller| {
        let capability = core.unbind(capability, caller);
        core.begin_read(now, &ReadRequest { capability, ..read_of(plain, 0) })
    };
    assert!(matches!(read(bound, Some(HOLDER)), ReadStart::Go(_)));
    for stranger in [Some(PrincipalId(6)), None] {
        assert_eq!(read(bound, stranger), ReadStart::Refused(Status::BadCapability));
        assert!(matches!(read(plain, stranger), ReadStart::Go(_)));
    }
}
