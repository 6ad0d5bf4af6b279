"""A year of builds, jobs, projects and node replacements in an hour, on small disks."""
