"""The rows, by subject."""

from tests.compatibility.rows.loops import LOOPS
from tests.compatibility.rows.models import MODELS
from tests.compatibility.rows.optimizers import OPTIMIZERS
from tests.compatibility.rows.precision import PRECISION
from tests.compatibility.rows.resuming import RESUMING
from tests.compatibility.rows.tables import TABLES

ROWS = [*MODELS, *OPTIMIZERS, *TABLES, *LOOPS, *PRECISION, *RESUMING]
