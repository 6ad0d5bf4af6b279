"""Makes every release: checks and warns, chooses images, and writes."""
