// Reads and writes protobuf fields by number, which costs far less than parsing whole participant updates.

package main

import (
	"fmt"

	"google.golang.org/protobuf/encoding/protowire"
)

// encode builds a message from pairs of field number and value. A value is an int, a string or bytes.
func encode(pairs ...any) (message []byte) {
	for i := 0; i < len(pairs); i += 2 {
		number := protowire.Number(pairs[i].(int))
		switch value := pairs[i+1].(type) {
		case int:
			message = protowire.AppendTag(message, number, protowire.VarintType)
			message = protowire.AppendVarint(message, uint64(value))
		default:
			message = protowire.AppendTag(message, number, protowire.BytesType)
			message = protowire.AppendBytes(message, fmt.Appendf(nil, "%s", value))
		}
	}
	return message
}

func bytesField(message []byte, number protowire.Number) []byte {
	value, _ := protowire.ConsumeBytes(findField(message, number))
	return value
}

func intField(message []byte, number protowire.Number) int {
	value, _ := protowire.ConsumeVarint(findField(message, number))
	return int(value)
}

// findField returns the rest of the message after the field's tag, or nil.
func findField(message []byte, number protowire.Number) []byte {
	for len(message) > 0 {
		current, kind, size := protowire.ConsumeTag(message)
		if message = message[size:]; current == number {
			return message
		}
		message = message[protowire.ConsumeFieldValue(current, kind, message):]
	}
	return nil
}
