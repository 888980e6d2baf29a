"""What a node of `NodeSystem` runs: `coterie run lab.verify.systems.node:app`.

It ends at once when the process that started it does.
"""

import os
from pathlib import Path

from coterie._core.node import App
from coterie.testing.postgres.linux import die_with_parent

from ..parcels import Parcels
from ..trips import Trips

if "VERIFY_PARENT" in os.environ:  # Else it is only imported.
    die_with_parent(int(os.environ["VERIFY_PARENT"]))
app: App = Trips(os.environ.get("VERIFY_APP", "trips"), Path(os.environ.get("VERIFY_BANK", "."))).app
if os.environ.get("VERIFY_TOPICS"):
    Parcels(app)
