"""Rules apply to each way of using a strong map."""

import pytest
from core.maps.test_strong_maps import keys, virtual
from payload_codecs import Encrypting

from coterie import App, Principal, acting_as
from coterie._core.storage.reading import read_all
from coterie.access import Role, grant, restrict
from coterie.errors import PermissionDenied
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


@virtual
async def test_rules_apply_and_encrypted_values_stay_hidden() -> None:
    club = App("club", payload_codec=Encrypting())
    staff = grant(club, Role("staff"), to=["user:ada"])
    notes = restrict(club, club.map("notes", str), read=staff, write=staff)
    async with Cluster(club, nodes=1) as cluster:
        await notes.put("of a", "diagnosis", ttl_s=60)
        assert await keys(notes.scan()) == ["of a"]
        everything = repr(await read_all(cluster.nodes[0].runtime.ports.store, ""))
        assert "diagnosis" not in everything
        with acting_as(Principal("user", "eve")):
            for refused in (
                lambda key: notes.get_many([key]),
                lambda key: notes.put_many({key: ""}),
                lambda key: notes.put(key, "", ttl_s=1),
            ):
                with pytest.raises(PermissionDenied):
                    await refused("of a")
