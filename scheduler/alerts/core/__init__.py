"""Pure logic: which target is told what, in which words; and the drafts of the API's writes."""
