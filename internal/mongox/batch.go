package mongox

// Package batch splits work so that no command exceeds the server's size limit.

// maxBatchBytes is a quarter of the 16 MiB that a command may have, which leaves room for
// members that appear in it more than once.
const maxBatchBytes = 4 << 20

// SplitBatches cuts items into consecutive batches whose sizes, in bytes, sum to at most 4 MiB.
// A larger item is a batch of its own. No batch is empty.
func SplitBatches[T any](items []T, size func(T) int) (batches [][]T) {
	start, sum := 0, 0
	for i, item := range items {
		n := size(item)
		if i > start && sum+n > maxBatchBytes {
			batches = append(batches, items[start:i:i])
			start, sum = i, 0
		}
		sum += n
	}
	if start < len(items) {
		batches = append(batches, items[start:])
	}
	return batches
}
