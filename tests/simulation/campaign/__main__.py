from tests.simulation.campaign.campaign import main

raise SystemExit(main())
