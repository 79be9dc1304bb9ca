"""What a user reads and uses: the manual's pages, terminals, a browser and monitoring."""
