package mongox

// maxBatchBytes is only a quarter of the server's 16 MiB limit, because a command may contain a batch's
// values more than once. For example, a claim can list the same execution IDs in two conditions of its
// filter.
const maxBatchBytes = 4 << 20

// SplitBatches splits items into consecutive, non-empty batches of at most 4 MiB, so that no command exceeds
// the server's size limit. size returns an item's size in bytes. An item above 4 MiB gets its own batch.
func SplitBatches[T any](items []T, size func(T) int) (batches [][]T) {
	start := 0
	sum := 0
	for i, item := range items {
		n := size(item)
		if i > start && sum+n > maxBatchBytes {
			batches = append(batches, items[start:i:i])
			start = i
			sum = 0
		}
		sum += n
	}
	if start < len(items) {
		batches = append(batches, items[start:])
	}
	return batches
}
