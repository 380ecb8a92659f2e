from tests.simulation.campaign.cli import main

raise SystemExit(main())
